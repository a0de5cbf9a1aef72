
# --- Choosing and probing nodes

# Timeouts in seconds. The relay has its own timeout, so $CHOOSE_TIMEOUT only guards against a damaged binary.
my ($PROBE_TIMEOUT, $CHOOSE_TIMEOUT) = (2, 5);

# apt's timeout in seconds for a server that has failed a probe.
my $FAILED_SERVER_TIMEOUT = 3;

# Caches whether this machine can reach each upstream server directly.
my %is_server_reachable;

# The socket that tells the other transports of this apt run that no node of the fixed list responds.
my $no_node_socket;

# Returns the values for $node and $node_name, or nothing. `find_node` in shared/client.sh describes the choice.
sub choose_node {
  my ($uri) = @_;
  return (scalar choose_listed_node()) x 2 if !-e "$HERE/site";

  my ($scheme, $server) = $uri =~ m{\A(https?)://(?:[^/]*@)?([^/?]+)};
  my @options = ('--owner', $$);
  push @options, '--server', "$scheme://$server" if $server && !may_use_proxy() && !$ENV{IMIRROR_CHECK};
  my $relay = start_probe(sub { exec "$HERE/imirror", qw(client relay), @options }, $CHOOSE_TIMEOUT);
  load_socket_modules();
  my $output = finish_probe($relay);
  $is_declared_offline = $output =~ /\S \S+ offline\b/;
  $lacks_logins = $output =~ / no-logins$/;
  return $output =~ /\A(127[.]0[.]0[.]1:\d+) ([\w.:\[\]-]+)/a;
}

# Loads the modules that each probe would otherwise load again. Perl panics if a signal's handler exits meanwhile.
sub load_socket_modules {
  local @SIG{qw(INT TERM HUP)} = ('DEFAULT') x 3;
  return eval { require Fcntl; require Socket };
}

sub is_relayed { return $node ne $node_name }

# Probes all nodes of the fixed list in parallel, and returns the first one in the list that responds.
sub choose_listed_node {
  return if !eval { require Socket } || has_no_node_notice();
  my $chosen;
  my @probes = map { my $address = $_; start_probe(sub { responds_as_node($address) }) } @listed_nodes;
  for my $address (@listed_nodes) {
    my $probe = shift @probes;
    kill KILL => $probe->{pid} if defined $chosen;
    my $response = !defined $chosen && finish_probe($probe) or next;
    $chosen = $address;
    $lacks_logins = !announces_logins($response);
  }
  post_no_node_notice() if !defined $chosen;
  return $chosen;
}

# Returns the address of an abstract Unix socket whose existence means that the nodes have already failed a probe in
# this apt run. apt starts one transport per server, some only after a redirect, and each would otherwise wait for the
# same timeout again. The socket disappears when the transport that bound it exits at the end of the apt run.
sub no_node_address { return Socket::pack_sockaddr_un("\0imirror-no-node-$apt_pid") }

sub post_no_node_notice {
  eval { require Socket } && socket $no_node_socket, Socket::AF_UNIX(), Socket::SOCK_DGRAM(), 0 or return;
  return bind $no_node_socket, no_node_address();
}

sub has_no_node_notice {
  socket my $socket, Socket::AF_UNIX(), Socket::SOCK_DGRAM(), 0 or return;
  return connect $socket, no_node_address();
}

sub is_node_up {
  return run_probe(sub { responds_as_node($node) });
}

# Returns whether an imirror node responds at this address. Checks the response body, because on another network this
# address may belong to a server that accepts any request.
sub responds_as_node {
  my ($address) = @_;
  return response_matches($address, '/-/proxy.pac', qr{\AHTTP/1[.]\d 200.*FindProxyForURL}s);
}

# Returns the start of the node's response for a path if it matches the pattern in time, or else an empty string.
sub query_node {
  my ($path, $pattern) = @_;
  return run_probe(sub { response_matches($node, $path, $pattern) });
}

# Returns whether the node itself refuses this URL, for example because the server has a loopback address.
sub is_refused_by_node {
  my ($node_url) = @_;
  return query_node(path_on_node($node_url), qr{\AHTTP/1[.]\d 403.*^Proxy-Status: imirror;}ims);
}

# Returns whether the node responds to a HEAD request for this URL with a client error, such as 404.
sub is_missing_on_node {
  my $path = path_on_node(shift);
  return run_probe(sub { response_matches($node, $path, qr/\A\S+ \d/, 'HEAD') }) =~ /\A\S+ 4/;
}

# Returns the start of the response to a request as soon as it matches the pattern, or else nothing.
sub response_matches {
  my ($address, $path, $pattern, $method) = @_;
  my $socket = connect_to($address) or return;
  $method //= 'GET';
  syswrite $socket, "$method $path HTTP/1.0\r\nHost: $address\r\nUser-Agent: $APT_USER_AGENT\r\n\r\n";
  my $response = q{};
  while (length $response < 65_536 && sysread $socket, $response, 4096, length $response) {
    return $response if $response =~ $pattern;
  }
  return;
}

# Returns whether this machine may be able to reach the upstream server itself. Without internet access, a fallback to
# upstream would only time out.
sub can_reach_upstream {
  my ($uri) = @_;
  my ($scheme, $server) = $uri =~ m{\A(https?)://([^/]+)};
  $server .= $scheme eq 'https' ? ':443' : ':80' if $server !~ /:\d+\z/;
  return $is_server_reachable{$server} //=
    may_use_proxy() || !$is_lookup_silent{lc $server =~ s/:\d+\z//r} && accepts_connections($server);
}

# Returns the settings that make apt give up soon on a server that has already failed a probe. The attempt then only
# serves to produce apt's own error message, and apt has already waited for the node.
sub upstream_timeout_settings {
  return q{} if !%is_server_reachable || grep { $_ } values %is_server_reachable;
  return join q{}, map { "Config-Item: Acquire::${_}::Timeout=$FAILED_SERVER_TIMEOUT\n" } qw(http https);
}

# Only the connection has a timeout, because a slow name server does not make a server unreachable.
sub accepts_connections {
  my ($server) = @_;
  return run_probe(sub { defined connect_to($server) }, 0);
}

# Runs a function in a child process with a timeout, and makes its result the output of that process. A child process is
# needed because a blocking DNS lookup cannot be interrupted otherwise. A timeout of 0 means none.
sub start_probe {
  my ($function, $timeout) = @_;
  my $pid = open(my $pipe, q{-|}) // die "cannot start a process: $!\n";
  return {from => $pipe, pid => $pid} if $pid;
  local @SIG{qw(ALRM INT TERM HUP)} = ('DEFAULT') x 4;
  alarm($timeout // $PROBE_TIMEOUT);
  exit !(open(STDIN, '<', '/dev/null') && open(STDERR, '>', '/dev/null') && eval { print scalar $function->() });
}

# Waits for a probe, and returns its output. $? is then its wait status.
sub finish_probe {
  my ($probe) = @_;
  my $output = join q{}, readline $probe->{from};
  close $probe->{from};
  return $output;
}

sub run_probe { return finish_probe(start_probe(shift, shift)) }

# Connects to all addresses of HOST:PORT in parallel, and returns the first socket that succeeds.
sub connect_to {
  my ($server) = @_;
  require Fcntl;
  require Socket;
  my ($host, $port) = $server =~ /\A\[?(.*?)\]?:(\d+)\z/ or return;
  my ($error, @addresses) = Socket::getaddrinfo($host, $port, {socktype => Socket::SOCK_STREAM()});
  my ($connecting, %sockets) = (q{});
  for my $address (@addresses) {
    socket my $socket, $address->{family}, Socket::SOCK_STREAM(), 0 or next;
    fcntl $socket, Fcntl::F_SETFL(), Fcntl::O_NONBLOCK();
    connect $socket, $address->{addr};
    vec($connecting, fileno $socket, 1) = 1;
    $sockets{fileno $socket} = $socket;
  }
  while (%sockets && select undef, my $ready = $connecting, undef, $PROBE_TIMEOUT) {
    for my $descriptor (grep { vec $ready, $_, 1 } keys %sockets) {
      my $socket = delete $sockets{$descriptor};
      vec($connecting, $descriptor, 1) = 0;
      next if unpack 'i', getsockopt $socket, Socket::SOL_SOCKET(), Socket::SO_ERROR();
      fcntl $socket, Fcntl::F_SETFL(), 0;
      return $socket;
    }
  }
  return;
}
