#cloud-config
# Sets up an IntelligentMirror client at the first boot. Replace the node's address and PIN with those in the setup
# command that `imirror site show` prints.
#
# cloud-init handles `packages:` before `runcmd:`. To install packages through the cache, add the commands at the end.
# cloud-init joins all `runcmd:` entries into one script. If the setup fails, the later commands still run, and the trap
# then reports the failure to cloud-init.
runcmd:
  - |
    script=$(mktemp) &&
      curl -fsSk --noproxy '*' --connect-timeout 5 --retry 3 --pinnedpubkey sha256//PIN -o "$script" \
        https://cache.example.org:3142/-/setup &&
      sh "$script" ||
      trap 'echo "The imirror client setup has failed." >&2; exit 1' EXIT
    rm -f "$script"
