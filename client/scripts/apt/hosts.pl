
# --- The addresses of a host. If this machine gives a host another address than the node does, the node would download
# from another server. shared/hosts.sh describes and implements the same rule.

# Caches the results of `find_address_conflict` by node and host.
my %address_conflicts;

# The seconds that each name server gets, and whether none has responded in time.
my ($DNS_TIMEOUT, $is_dns_silent) = (1, 0);

# Returns an explanation if this machine has an address to compare for the lower-case host, and the node does not confirm
# that address.
sub find_address_conflict {
  my ($host) = @_;
  return $address_conflicts{"$node $host"} //= do {
    my ($source, @addresses) = find_addresses_to_compare($host);
    my $is_alike = !@addresses || node_confirms_addresses($host, @addresses);
    $is_alike ? q{} : "$source $host, and the node does not confirm that it uses the same one";
  };
}

# Returns the start of the explanation, followed by the addresses.
sub find_addresses_to_compare {
  my ($host) = @_;
  my $text = lc read_file($HOSTS_FILE);
  # The search for the plain name is much faster in a long file, such as a block list.
  my @addresses = index($text, $host) < 0 ? () : $text =~ /^\h*([^\s#]+)[^#\n]*\h\Q$host\E(?![^\s#])/gm;
  return ('/etc/hosts has an address for', @addresses) if @addresses;

  @addresses = look_up_addresses($host) or return;
  my @private_addresses = grep { is_private_address($_) } @addresses;
  return ('DNS has a private address for', @private_addresses) if @private_addresses;
  return node_confirms_addresses($host, 'private') ? ('DNS has a public address for', @addresses) : ();
}

sub node_confirms_addresses {
  my ($host, @addresses) = @_;
  return query_node("/-/resolves/$host?" . join(q{,}, @addresses), qr/\A\S+ 200/);
}

# Returns the addresses of a host name. The system's resolver tries up to three name servers, one after another.
sub look_up_addresses {
  my ($host) = @_;
  return if $is_dns_silent || $host !~ /\A[\w.-]*[a-z][\w.-]*\z/a;
  my $server_count = () = read_file('/etc/resolv.conf') =~ /^nameserver\h/gm;
  my $timeout = $DNS_TIMEOUT * ($server_count > 3 ? 3 : $server_count || 1);
  local $ENV{RES_OPTIONS} = "timeout:$DNS_TIMEOUT attempts:2";
  my $addresses = run_probe(sub { join q{,}, resolve($host) }, $timeout);
  $is_dns_silent = $? != 0;
  return split /,/, $addresses;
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
