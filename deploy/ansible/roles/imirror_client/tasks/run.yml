---
# Runs imirror_client_command. In check mode, --dry-run reports the changes without making them.
- name: Update the setup
  ansible.builtin.command:
    argv: "{{ imirror_client_command + ['--json'] + (['--dry-run'] if ansible_check_mode else []) }}"
  register: imirror_client_result
  check_mode: false
  changed_when: imirror_client_result.rc == 0 and (imirror_client_result.stdout | from_json).changed

- name: Check that a node responds
  ansible.builtin.assert:
    that: (imirror_client_result.stdout | from_json).node is not none
    fail_msg: "{{ imirror_client_result.stderr }}"
    quiet: true
  when: imirror_client_state == 'present' and imirror_client_require_node | bool
