---
- name: Name the site
  ansible.builtin.template:
    src: imirror-client.conf.j2
    dest: /etc/imirror-client.conf
    mode: "0644"

- name: Install the package from a .deb file
  ansible.builtin.apt:
    deb: "{{ imirror_client_package }}"
  when: imirror_client_package.endswith('.deb')

- name: Install the package from a repository or an .rpm file
  ansible.builtin.package:
    name: "{{ imirror_client_package }}"
    disable_gpg_check: >-
      {{ true if imirror_client_allow_unsigned_rpm | bool and imirror_client_package.endswith('.rpm') else omit }}
  when: not imirror_client_package.endswith('.deb')

# The package runs the setup too, but it does not fail if the setup does. In check mode, it may not be installed yet.
- name: Look for the package's setup script
  ansible.builtin.stat:
    path: /usr/sbin/imirror-setup
  register: imirror_client_script

- name: Run the package's setup script
  ansible.builtin.include_tasks: run.yml
  vars:
    imirror_client_command: [/usr/sbin/imirror-setup]
  when: imirror_client_script.stat.exists or not ansible_check_mode
