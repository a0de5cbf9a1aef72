---
- name: Remove the package, which undoes the setup
  ansible.builtin.package:
    name: imirror-client
    state: absent
  when: imirror_client_package | length > 0

- name: Remove the package's configuration
  ansible.builtin.file:
    path: /etc/imirror-client.conf
    state: absent

- name: Look for a setup that was made without the package
  ansible.builtin.stat:
    path: /usr/local/sbin/imirror-setup
  register: imirror_client_script

- name: Undo that setup
  ansible.builtin.include_tasks: run.yml
  vars:
    imirror_client_command: [/usr/local/sbin/imirror-setup, --undo]
  when: imirror_client_script.stat.exists
