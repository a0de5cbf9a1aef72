
# --- Entries in /etc/hosts. If this machine gives a host another address than the node does, the node would download
# from another server. shared/hosts.sh implements the same rule.

# Caches the results of `node_resolves_alike` by node and host.
my %is_resolved_alike;

# Returns true unless /etc/hosts has an address for the lower-case host, and the node does not confirm that address.
# Without such an entry, no request is sent.
sub node_resolves_alike {
  my ($host) = @_;
  return $is_resolved_alike{"$node $host"} //= do {
    my $text = lc read_file($HOSTS_FILE);
    # The search for the plain name is much faster in a long file, such as a block list.
    my $addresses = index($text, $host) >= 0 && join q{,}, $text =~ /^\h*([^\s#]+)[^#\n]*\h\Q$host\E(?![^\s#])/gm;
    !$addresses || query_node("/-/resolves/$host?$addresses", qr/\A\S+ 200/);
  };
}
