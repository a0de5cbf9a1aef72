---
# The download is not a change to the machine, and check mode needs it too.
- name: Create a temporary directory
  ansible.builtin.tempfile:
    state: directory
  register: imirror_client_directory
  changed_when: false
  check_mode: false

- name: Set up the client with the node's script
  block:
    - name: Download the setup script
      ansible.builtin.get_url:
        url: http://{{ imirror_client_site[0] }}/-/setup.sh
        dest: "{{ imirror_client_directory.path }}/setup.sh"
        checksum: "{{ 'sha256:' ~ imirror_client_script_sha256 if imirror_client_script_sha256 else omit }}"
        mode: "0600"
        use_proxy: false
      changed_when: false
      check_mode: false

    - name: Run the setup script
      ansible.builtin.include_tasks: run.yml
      vars:
        imirror_client_command: >-
          {{ ['sh', imirror_client_directory.path ~ '/setup.sh']
             + imirror_client_site | map('regex_replace', '^', '--site=') | list
             + (['--site-key=' ~ imirror_client_site_key] if imirror_client_site_key else []) }}
  always:
    - name: Remove the temporary directory
      ansible.builtin.file:
        path: "{{ imirror_client_directory.path }}"
        state: absent
      changed_when: false
      check_mode: false
