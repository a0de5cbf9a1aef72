---
- name: Check the role's variables
  ansible.builtin.assert:
    that:
      - imirror_client_state in ['present', 'absent']
      - imirror_client_state == 'absent' or (imirror_client_site is not string and imirror_client_site | length > 0)
      - imirror_client_families is not string and imirror_client_exclude is not string
    fail_msg: >-
      Set imirror_client_site to a list of HOST:PORT, and imirror_client_state to present or absent.
      imirror_client_families and imirror_client_exclude must be lists too.
    quiet: true

- name: Set up or remove the client
  ansible.builtin.include_tasks:
    file: "{{ 'absent' if imirror_client_state == 'absent' else 'package' if imirror_client_package else 'script' }}.yml"
