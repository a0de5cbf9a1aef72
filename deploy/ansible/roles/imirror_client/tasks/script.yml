---
- name: Check that the setup script can be authenticated
  ansible.builtin.assert:
    that: imirror_client_site_key | default('', true) != '' or imirror_client_script_sha256 | default('', true) != ''
    fail_msg: Set imirror_client_site_key to the key that `imirror site show` prints on a node.
    quiet: true

# The download is not a change to the machine, and check mode needs it too.
- name: Create a temporary directory
  ansible.builtin.tempfile:
    state: directory
  register: imirror_client_directory
  changed_when: false
  check_mode: false

- name: Set up the client with the node's script
  vars:
    imirror_client_has_checksum: "{{ imirror_client_script_sha256 | default('', true) != '' }}"
  block:
    # curl reads a pinned key in PEM format, which for an Ed25519 key is a fixed prefix and the key in Base64.
    - name: Write the site key for curl
      ansible.builtin.copy:
        content: |
          -----BEGIN PUBLIC KEY-----
          MCowBQYDK2VwAyEA{{ (imirror_client_site_key | trim)[4:] | replace('-', '+') | replace('_', '/') }}=
          -----END PUBLIC KEY-----
        dest: "{{ imirror_client_directory.path }}/key.pem"
        mode: "0600"
      when: not imirror_client_has_checksum
      changed_when: false
      check_mode: false

    # `creates` skips the remaining nodes once a download has succeeded.
    - name: Download the setup script from the first node that proves the site key  # noqa: command-instead-of-module
      ansible.builtin.command:
        argv: [curl, -fsSk, --noproxy, "*", -m, "10", --pinnedpubkey, key.pem, -o, setup.sh,
               "https://{{ imirror_client_node }}/-/setup.sh"]
        chdir: "{{ imirror_client_directory.path }}"
        creates: setup.sh
      loop: "{{ imirror_client_site }}"
      loop_control:
        loop_var: imirror_client_node
      register: imirror_client_pinned_downloads
      when: not imirror_client_has_checksum
      changed_when: false
      failed_when: false
      check_mode: false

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
      when: imirror_client_has_checksum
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
          {{ imirror_client_site | zip(imirror_client_errors) | map('join', ': ') | join('; ') }}
      vars:
        imirror_client_errors: >-
          {{ imirror_client_downloads.results | map(attribute='msg', default='') | list if imirror_client_has_checksum
             else imirror_client_pinned_downloads.results | map(attribute='stderr', default='')
             | map('default', 'curl is not installed', true) | list }}
      failed_when: imirror_client_require_node | bool
      when: not imirror_client_script.stat.exists

    - name: Verify the checksum of the setup script
      ansible.builtin.assert:
        that: imirror_client_script.stat.checksum == imirror_client_script_sha256 | trim | lower
        fail_msg: >-
          The SHA-256 of the setup script is {{ imirror_client_script.stat.checksum }}, which does not match
          imirror_client_script_sha256. If the node was upgraded, run `imirror site show` there for the new checksum.
        quiet: true
      when: imirror_client_script.stat.exists and imirror_client_has_checksum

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
