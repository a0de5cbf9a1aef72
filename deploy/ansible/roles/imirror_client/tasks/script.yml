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
    # `creates` skips the remaining nodes once a download has succeeded.
    - name: Download the setup script from the first node that responds
      ansible.builtin.uri:
        url: http://{{ imirror_client_node }}/-/setup.sh
        dest: "{{ imirror_client_directory.path }}/setup.sh"
        creates: "{{ imirror_client_directory.path }}/setup.sh"
        timeout: 10
        use_proxy: false
      loop: "{{ imirror_client_site }}"
      loop_control:
        loop_var: imirror_client_node
      register: imirror_client_downloads
      changed_when: false
      failed_when: false
      check_mode: false

    - name: Look for the downloaded script
      ansible.builtin.stat:
        path: "{{ imirror_client_directory.path }}/setup.sh"
        checksum_algorithm: sha256
      register: imirror_client_script

    - name: Report that no node responds
      ansible.builtin.debug:
        msg: >-
          Nothing was changed, because no node served the setup script:
          {{ imirror_client_site | zip(imirror_client_downloads.results | map(attribute='msg', default=''))
             | map('join', ': ') | join('; ') }}
      failed_when: imirror_client_require_node | bool
      when: not imirror_client_script.stat.exists

    - name: Verify the checksum of the setup script
      ansible.builtin.assert:
        that: imirror_client_script.stat.checksum == imirror_client_script_sha256 | trim | lower
        fail_msg: >-
          The SHA-256 of the setup script is {{ imirror_client_script.stat.checksum }}, which does not match
          imirror_client_script_sha256. If the node was upgraded, run `imirror site show` there for the new checksum.
        quiet: true
      when: imirror_client_script.stat.exists and imirror_client_script_sha256 | default('', true) != ''

    - name: Run the setup script
      ansible.builtin.include_tasks: run.yml
      when: imirror_client_script.stat.exists
      vars:
        imirror_client_command: >-
          {{ ['sh', imirror_client_directory.path ~ '/setup.sh']
             + imirror_client_site | map('regex_replace', '^', '--site=') | list
             + imirror_client_families | map('regex_replace', '^', '--family=') | list
             + imirror_client_exclude | map('regex_replace', '^', '--exclude=') | list
             + (['--site-key=' ~ imirror_client_site_key] if imirror_client_site_key else []) }}
  always:
    - name: Remove the temporary directory
      ansible.builtin.file:
        path: "{{ imirror_client_directory.path }}"
        state: absent
      changed_when: false
      check_mode: false
