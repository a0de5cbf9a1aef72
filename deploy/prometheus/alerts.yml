# Alert rules for imirror. Load them with `rule_files`, and scrape /-/metrics on every node.
groups:
  - name: imirror
    rules:
      - alert: ImirrorNodeDown
        expr: up == 0 and on (instance, job) last_over_time(imirror_info[1d])
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The node {{ $labels.instance }}  is not responding"
          description: "Clients that know other nodes use those instead. Run `systemctl status imirror` on the node."
      - alert: ImirrorDegraded
        expr: imirror_degraded > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} is serving requests but cannot cache files"
          description: "The disk is full or failing. Run `imirror status` on the node for details."
      - alert: ImirrorUpstreamUnreachable
        expr: imirror_upstreams_unreachable > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} upstreams of {{ $labels.instance }} are unreachable"
          description: "Cached files are served without revalidation, and other requests fail. Run `imirror status` on the node to list the hosts."
      - alert: ImirrorSiteSplit
        expr: imirror_site_nodes < scalar(max(imirror_site_nodes))
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} sees {{ $value }} nodes, but other nodes see more"
          description: "UDP traffic between the nodes is blocked. Run `imirror doctor` on the node. If you monitor several sites, use a separate rule for each."
      - alert: ImirrorWrongBytes
        expr: increase(imirror_faults_total{cause=~"wrong-digest|corrupt"}[1h]) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} detected corrupt data ({{ $labels.cause }})"
          description: "The data was not served to clients. Repeated `corrupt` errors indicate a failing disk. `wrong-digest` indicates a mirror that is broken or being updated."
      - alert: ImirrorStoreTooSmall
        expr: >
          rate(imirror_evicted_in_use_bytes_total[1d])
          > on (instance, job) (0.5 * rate(imirror_source_bytes_total{source="upstream"}[1d]))
          and on (instance, job) imirror_cache_bytes > 0.9 * imirror_cache_limit_bytes
        for: 6h
        labels:
          severity: info
        annotations:
          summary: "{{ $labels.instance }} evicts files that clients are using"
          description: "The cache is too small. Increase `cache_size`, or add a node."
      - alert: ImirrorStrangers
        expr: increase(imirror_handshakes_refused_total[1h]) > 20
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is refusing connections from unknown nodes"
          description: "A node has the wrong site token, or someone is attempting unauthorised access."
      - alert: ImirrorFilesRunOut
        expr: process_open_fds > 0.9 * process_max_fds and on (instance, job) imirror_info
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is close to its open file limit"
          description: "Increase LimitNOFILE in the systemd unit."
