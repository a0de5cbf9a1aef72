# Tests for the alert rules. Run them with `promtool test rules`.
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - series: 'up{job="imirror", instance="lab1"}'
        values: '1x9 0x20'
      - series: 'imirror_info{job="imirror", instance="lab1"}'
        values: '1x9 stale'
      - series: 'up{job="other", instance="lab1"}'
        values: '0x30'
      - series: 'imirror_degraded{job="imirror", instance="lab2"}'
        values: '0x9 2x20'
      - series: 'imirror_site_nodes{job="imirror", instance="lab2"}'
        values: '3x30'
      - series: 'imirror_site_nodes{job="imirror", instance="lab3"}'
        values: '3x4 1x26'
      - series: 'imirror_faults_total{job="imirror", instance="lab2", cause="corrupt"}'
        values: '0x9 1x20'
      - series: 'imirror_faults_total{job="imirror", instance="lab2", cause="refused"}'
        values: '0+9x30'
    alert_rule_test:
      - alertname: ImirrorNodeDown
        eval_time: 12m
        exp_alerts: []
      - alertname: ImirrorNodeDown
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: imirror, instance: lab1}
            exp_annotations:
              summary: "The node lab1  is not responding"
              description: "Clients that know other nodes use those instead. Run `systemctl status imirror` on the node."
      - alertname: ImirrorDegraded
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical, job: imirror, instance: lab2}
            exp_annotations:
              summary: "lab2 is serving requests but cannot cache files"
              description: "The disk is full or failing. Run `imirror status` on the node for details."
      - alertname: ImirrorSiteSplit
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: imirror, instance: lab3}
            exp_annotations:
              summary: "lab3 sees 1 nodes, but other nodes see more"
              description: "UDP traffic between the nodes is blocked. Run `imirror doctor` on the node. If you monitor several sites, use a separate rule for each."
      - alertname: ImirrorWrongBytes
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: imirror, instance: lab2, cause: corrupt}
            exp_annotations:
              summary: "lab2 detected corrupt data (corrupt)"
              description: "The data was not served to clients. Repeated `corrupt` errors indicate a failing disk. `wrong-digest` indicates a mirror that is broken or being updated."
  # Both caches are full and evict as much as they download, but lab2 evicts only files that are no longer in use.
  - interval: 5m
    input_series:
      - series: 'imirror_source_bytes_total{job="imirror", instance="lab1", source="upstream"}'
        values: '0+9x90'
      - series: 'imirror_evicted_bytes_total{job="imirror", instance="lab1"}'
        values: '0+9x90'
      - series: 'imirror_evicted_in_use_bytes_total{job="imirror", instance="lab1"}'
        values: '0+9x90'
      - series: 'imirror_cache_bytes{job="imirror", instance="lab1"}'
        values: '99x90'
      - series: 'imirror_cache_limit_bytes{job="imirror", instance="lab1"}'
        values: '100x90'
      - series: 'imirror_source_bytes_total{job="imirror", instance="lab2", source="upstream"}'
        values: '0+9x90'
      - series: 'imirror_evicted_bytes_total{job="imirror", instance="lab2"}'
        values: '0+9x90'
      - series: 'imirror_evicted_in_use_bytes_total{job="imirror", instance="lab2"}'
        values: '0x90'
      - series: 'imirror_cache_bytes{job="imirror", instance="lab2"}'
        values: '99x90'
      - series: 'imirror_cache_limit_bytes{job="imirror", instance="lab2"}'
        values: '100x90'
    alert_rule_test:
      - alertname: ImirrorStoreTooSmall
        eval_time: 7h
        exp_alerts:
          - exp_labels: {severity: info, job: imirror, instance: lab1}
            exp_annotations:
              summary: "lab1 evicts files that clients are using"
              description: "The cache is too small. Increase `cache_size`, or add a node."
