---
galaxy_info:
  author: the IntelligentMirror authors
  description: Makes a machine download packages through an IntelligentMirror site
  license: MIT OR Apache-2.0
  min_ansible_version: "2.14"
dependencies: []
