
# --- The addresses of a host. If this machine gives a host another address than the node does, the node would download
# from another server. shared/hosts.sh describes and implements the same rule.

# Caches the results of `find_address_conflict` by host.
my %address_conflicts;

# The hosts whose last lookup has timed out.
my %is_lookup_silent;

# The directory for the hosts' files. It is chosen before `drop_privileges`.
my $RUN = $> == 0 ? '/run/imirror-client' : ($ENV{XDG_RUNTIME_DIR} // '/nonexistent') . '/imirror-client';

# Returns an explanation if this machine has an address to compare for the lower-case host, and the node does not confirm
# that address.
sub find_address_conflict {
  my ($host) = @_;
  return $address_conflicts{$host} //= do {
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

  (my $kind, @addresses) = split /,/, look_up_host($host);
  return ($kind ? 'DNS has a public address for' : 'DNS has a private address for', @addresses);
}

sub node_confirms_addresses {
  my ($host, @addresses) = @_;
  return query_node("/-/resolves/$host?" . join(q{,}, @addresses), qr/\A\S+ 200/);
}

# Returns the addresses to compare, each after a comma, and updates the host's file. Public addresses come after the word
# `public`.
sub look_up_host {
  my ($host) = @_;
  return q{} if $host !~ /\A(?!-)[\w.-]*[a-z][\w.-]*\z/a;
  my $path = "$RUN/dns-$host";
  my $has_record = -e $path && -M $path < (-M '/etc/resolv.conf' // 0);
  my $recorded = $has_record ? read_file($path) =~ s/\n//r : q{};
  my $addresses = $recorded =~ s/\Asilent //r;
  if ($is_declared_offline) {
    # Only a name server within the site can respond. It gets more time unless the last lookup has succeeded.
    local $ENV{PATH} = '/usr/bin:/bin';
    my $output = run_probe(sub { exec 'timeout', $has_record && $addresses eq $recorded ? '0.1' : '0.5', qw(getent ahosts), $host });
    my %found = map { $_ => 1 } $output =~ /^(?:::ffff:)?([^\s%]+)/gm;
    return $addresses if !%found;
    $addresses = select_addresses($host, sort keys %found);
    save_lookup($path, $addresses);
    return $addresses;
  }
  $is_lookup_silent{$host} = $addresses ne $recorded && is_still_silent($host, $path);
  return $addresses if $is_lookup_silent{$host};

  local $ENV{RES_OPTIONS} = ($ENV{RES_OPTIONS} // q{}) . (is_left_to_proxy($host) ? ' timeout:1 attempts:2' : q{});
  my $began_at = time;
  my @found = split /,/, run_probe(sub { join q{,}, resolve($host) }, 0);
  $addresses = select_addresses($host, @found) if @found;
  $is_lookup_silent{$host} = !@found && time - $began_at >= 2;
  my $text = $is_lookup_silent{$host} ? "silent $addresses" : $addresses;
  save_lookup($path, $text) if $text ne $recorded || @found && !$has_record;
  return $addresses;
}

# Returns whether a proxy resolves the host for apt, which then waits for no name server.
sub is_left_to_proxy {
  my ($host) = @_;
  my ($http, $https) = map { $setting{"acquire::${_}::proxy::$host"} || $setting{"acquire::${_}::proxy"} || q{} } qw(http https);
  my $is_exempt = grep({ $_ eq 'DIRECT' } $http, $https)
    || grep { $_ && $host =~ /\Q$_\E\z/i } split /[\s,]+/, $ENV{no_proxy} // q{};
  # HTTPS inherits the proxy for HTTP.
  return ($http || $ENV{http_proxy}) && !$is_exempt;
}

sub is_still_silent {
  my ($host, $path) = @_;
  local $ENV{PATH} = '/usr/bin:/bin';
  run_probe(sub { exec '/bin/sh', '-c', '(getent ahosts "$1" && rm -f "$2") >/dev/null & sleep 0.5', 'sh', $host, $path });
  return -e $path;
}

sub select_addresses {
  my ($host, @addresses) = @_;
  my @private_addresses = grep { is_private_address($_) } @addresses;
  return join q{,}, q{}, @private_addresses if @private_addresses;
  return node_confirms_addresses($host, 'private') ? join(q{,}, 'public', @addresses) : q{};
}

sub save_lookup {
  my ($path, $text) = @_;
  chmod 0755, $RUN if mkdir $RUN;
  open my $file, '>', $path or return;
  print {$file} "$text\n";
  return close $file;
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
