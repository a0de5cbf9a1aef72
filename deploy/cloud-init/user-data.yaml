#cloud-config
# Sets up an IntelligentMirror client at the first boot. Replace the node's address.
#
# cloud-init handles `packages:` before `runcmd:`. To install packages through the cache, add the commands at the end.
runcmd:
  - |
    set -e
    script=$(mktemp)
    curl -fsS --noproxy '*' --connect-timeout 5 --retry 3 -o "$script" http://cache.example.org:3142/-/setup
    sh "$script"
    rm "$script"
