
# --- The addresses of a host. If this machine gives a host another address than the node does, the node would download
# from another server. shared/hosts.sh describes and implements the same rule.

# Caches the results of `find_address_conflict` by node and host.
my %address_conflicts;

# The seconds after which a machine counts as having no name server, and whether that has happened.
my ($DNS_TIMEOUT, $is_dns_silent) = (1, 0);

# Returns an explanation if this machine has its own address for the lower-case host, and the node does not confirm that
# address. Without such an address, no request is sent.
sub find_address_conflict {
  my ($host) = @_;
  return $address_conflicts{"$node $host"} //= do {
    my $text = lc read_file($HOSTS_FILE);
    # The search for the plain name is much faster in a long file, such as a block list.
    my $addresses = index($text, $host) >= 0 && join q{,}, $text =~ /^\h*([^\s#]+)[^#\n]*\h\Q$host\E(?![^\s#])/gm;
    my $source = $addresses ? '/etc/hosts has an address for' : 'DNS has a private address for';
    $addresses ||= look_up_private_addresses($host);
    my $is_alike = !$addresses || query_node("/-/resolves/$host?$addresses", qr/\A\S+ 200/);
    $is_alike ? q{} : "$source $host, and the node does not confirm that it uses the same one";
  };
}

# Returns the private addresses of a host name, separated by commas.
sub look_up_private_addresses {
  my ($host) = @_;
  return q{} if $is_dns_silent || $host !~ /\A[\w.-]*[a-z][\w.-]*\z/a;
  my $addresses = run_probe(sub { join q{,}, grep { is_private_address($_) } resolve($host) }, $DNS_TIMEOUT);
  $is_dns_silent = $? != 0;
  return $addresses;
}

sub resolve {
  my ($host) = @_;
  require Socket;
  my (undef, @results) = Socket::getaddrinfo($host, undef, {socktype => Socket::SOCK_STREAM()});
  return map { (Socket::getnameinfo($_->{addr}, Socket::NI_NUMERICHOST()))[1] =~ s/\A::ffff:|%.*//gr } @results;
}

sub is_private_address {
  my ($address) = @_;
  return 1 if $address =~ /\A(?:0|10|127|169[.]254|192[.]168|172[.](?:1[6-9]|2\d|3[01]))[.]/;
  return 1 if $address =~ /\A100[.](\d+)[.]/ && $1 >= 64 && $1 < 128;
  return scalar $address =~ /\A(?:::1?\z|f[cd]\w\w:|fe[89ab]\w:)/;
}
