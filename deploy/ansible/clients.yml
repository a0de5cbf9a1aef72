---
- name: Download packages through IntelligentMirror
  hosts: all
  become: true
  roles:
    - role: imirror_client
      imirror_client_site: [cache.example.org:3142]
      imirror_client_site_key: KEY
