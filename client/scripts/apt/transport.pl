#!/usr/bin/perl
# Written by imirror; /usr/local/sbin/imirror-setup --undo deletes it.
# apt runs this program instead of its `http` or `https` transport, and exchanges messages with it that end in an empty
# line. The program starts two of apt's own transports: one for a node and one for upstream. Upstream is used for
# private URLs, for requests that fail on the node, and for everything if no node responds.
# To see these decisions, run: apt-get -o Debug::Acquire::imirror=1 update
use strict;
use warnings;
use Fcntl qw(F_SETFL O_NONBLOCK);
use POSIX qw(setgid setuid);
use Socket qw(getaddrinfo pack_sockaddr_un AF_UNIX SOCK_DGRAM SOCK_STREAM SOL_SOCKET SO_ERROR);

my $TRANSPORTS = '/usr/lib/apt/methods';
my @nodes = split q{ }, read_file('/usr/local/lib/imirror/nodes');

# Maps URL prefixes that bypass the cache to the reason: the source is unsigned, or its server requires authentication.
my %own_places;

# The URL prefixes of signed sources, and whether any source is unsigned.
my (@signed_places, $has_unsigned);

# apt's configuration, as the raw message and as a hash keyed by lower-case name.
my ($settings, %setting);

# The chosen node, the transport connected to it, and the pending requests, keyed by their URL on the node.
my ($node, $by_node, %asked);

# The node's error responses for requests that are being retried upstream, keyed by the original URL.
my %refusals;

# A node that sends nothing for $PATIENCE seconds is probed again. $heard is the time of its last message.
my $PATIENCE = 5;
my $heard = 0;

# The number of requests that apt hands to a transport at once: with 00-imirror.conf, and by default.
my ($QUEUE, $DEFAULT_QUEUE) = (32, 10);

# Caches whether this machine can reach each server. Without internet access, a fallback to upstream would only time
# out.
my %reached;

# The socket that tells the other transports of this apt run that no node responds.
my $notice;

sub main {
  my ($scheme) = @_;
  # The launcher passes `--whole` to check that this file is complete and runs: `main` is called only from the last
  # line.
  exit 42 if $scheme eq '--whole';
  my $apt = {from => \*STDIN, to => \*STDOUT, text => q{}};
  my $own = transport($scheme);
  local @SIG{qw(INT TERM HUP)} = (sub { leave($own) }) x 3;
  local $SIG{PIPE} = 'IGNORE';
  send_to($apt, next_message($own) // leave($own));
  read_settings(next_message($apt) // leave($own));
  drop_privileges();
  find_node();
  send_to($own, with_default_depth(own_settings()));
  my $first = next_message($apt) // leave($own);
  ask_node_first(field($first, 'URI')) if defined $node;
  from_apt($first, $own);
  while (1) {
    while (defined(my $message = take_message($apt))) { from_apt($message, $own) }
    while (defined(my $message = take_message($own))) { send_to($apt, from_own($message)) }
    while ($by_node && defined(my $message = take_message($by_node))) { from_node($message, $apt, $own) }
    for my $peer (wait_for($apt, $own, $by_node // ())) {
      next if read_from($peer);
      leave($own) if !$by_node || $peer != $by_node;
      give_node_up($own, 'the transport process exited');
    }
    give_node_up($own, 'the node stopped responding') if %asked && time - $heard >= $PATIENCE && !is_node($node) && !is_node($node);
  }
}

# --- Relaying messages between apt and the two transports

sub from_apt {
  my ($message, $own) = @_;
  my $uri = $message =~ /\A600/ ? field($message, 'URI') : q{};
  my $why = $uri ? why_not_by_node($uri, $message) : 'no request';
  if ($why) {
    debug("$uri: $why") if $uri;
    return send_to($own, $message);
  }
  my $at = at_node($uri);
  $heard = time if !%asked;
  $asked{$at} = $message;
  $message =~ s/^URI:.*/URI: $at/m;
  $message =~ s/^Proxy:.*\n//m;
  return send_to($by_node, $message);
}

sub from_node {
  my ($message, $apt, $own) = @_;
  $heard = time;
  my ($status) = $message =~ /\A(\d+)/;
  my $at = field($message, 'URI');
  my $request = $asked{$at};
  if (!$request) {
    # Forward messages that belong to no request, such as warnings.
    send_to($apt, $message) if !$at;
    return;
  }
  my $uri = field($request, 'URI');
  my $why = $status == 400 ? field($message, 'Message') : $status == 103 ? 'the response is a redirect' : $status == 201 ? wrong($message, $request) : q{};
  if ($why && reaches($uri)) {
    delete $asked{$at};
    debug("$uri: $node: $why");
    unlink field($message, 'Filename') if $status == 201;
    $refusals{$uri} = $message =~ s/^URI:.*/URI: $uri/mr if $status == 400;
    send_to($own, $request);
    # If the node is down, stop using it now. Otherwise each pending request would time out in turn.
    give_node_up($own, $why) if $status == 400 && field($message, 'FailReason') =~ /\A(?:Connection|Timeout|ResolveFailure|TmpResolve)/ && !is_node($node);
    return;
  }
  debug("$uri: from $node") if $status == 201;
  delete $asked{$at} if $status == 201 || $status == 400;
  $message =~ s/^URI:.*/URI: $uri/m;
  return send_to($apt, $message);
}

# Returns the message to send to apt. If the fallback could not reach upstream either, apt receives the node's error
# instead.
sub from_own {
  my ($message) = @_;
  return $message if $message !~ /\A(?:201|400)/;
  my $said = delete $refusals{field($message, 'URI')};
  return $said && $message =~ /\A400/ && field($message, 'FailReason') !~ /\AHttpError/ ? $said : $message;
}

sub give_node_up {
  my ($own, $why) = @_;
  debug("Skipping $node for the rest of this run: $why");
  end($by_node);
  undef $by_node;
  tell_gone() if @nodes == 1;
  my @requests = values %asked;
  %asked = ();
  send_to($own, $_) for @requests;
  return;
}

# Returns why the node's file is unusable, or an empty string. apt also verifies files, but it would not retry them
# upstream.
sub wrong {
  my ($message, $request) = @_;
  while ($request =~ /^Expected-(SHA\d+): *(\w+)/gm) {
    my ($kind, $expected) = ($1, lc $2);
    my $got = lc field($message, "$kind-Hash");
    return 'the file does not match the expected checksum' if $got && $got ne $expected;
  }
  return q{} if field($message, 'IMS-Hit');
  my $is_signature = field($request, 'URI') =~ m{/(?:InRelease|Release[.]gpg)\z};
  return $is_signature && read_file(field($message, 'Filename')) !~ /\A-----BEGIN PGP/ ? 'the file contains no signature' : q{};
}

# --- Requests that bypass the cache

sub why_not_by_node {
  my ($uri, $message) = @_;
  return 'no node responds' if !$by_node;
  my ($scheme, $server) = $uri =~ m{\A(https?)://([^/]+)/} or return 'the URL has no path';
  return 'the URL already points to a node' if grep { $_ eq $server } @nodes;
  return 'its URL contains a user name, a query string or a token, which are never sent to a node' if is_private($uri);
  for my $place (sort keys %own_places) { return $own_places{$place} if index(lc $uri, $place) == 0 }
  return $scheme eq 'https' && $message !~ /^Expected-SHA/m && !is_signed_root($uri) ? 'only HTTPS protects this file' : q{};
}

# Returns whether the URL is a Release file of a signed source. If any source is unsigned, an unknown URL may be a
# redirect from it.
sub is_signed_root {
  my ($uri) = @_;
  return $uri =~ m{/(?:InRelease|Release|Release[.]gpg)\z} && (!$has_unsigned || grep { index(lc $uri, $_) == 0 } @signed_places);
}

sub at_node {
  my ($uri) = @_;
  my ($scheme, $server, $path) = $uri =~ m{\A(https?)://([^/]+)(/.*)};
  return "http://$node/HTTPS///$server$path" if $scheme eq 'https';
  # Add the port to a host name without a domain, so that the node does not mistake it for a configured repository name.
  # `HTTPS` is exempt, because apt-cacher-ng clients write https:// as HTTPS///.
  $server .= ':80' if $server !~ /[.:]|\AHTTPS\z/;
  return "http://$node/$server$path";
}

# Implements the same rule as `is_private` in client.sh. See private_urls.txt for examples.
sub is_private {
  my ($uri) = @_;
  my ($authority, $parts) = $uri =~ m{\A\w+://([^/]*)(.*)}s;
  return 1 if $authority =~ /@/ || $uri =~ /[?]/;
  $parts =~ tr{&=}{//};
  $parts =~ s{/by-hash/[^/]*/[^/]*|/(?:guids|blobstore)/[^/]*|/[0-9]{8}T[0-9]{6}Z|/pool/.*|/[^/]*[.][^/]*\z}{/}g;
  my $change = qr/[a-z][A-Z0-9]|[A-Z][0-9]|[0-9][A-Za-z]/;
  return 1 if $parts =~ m{/priv/|/eyJ|[0-9a-f]{8}-[0-9a-f]{4}-|[A-Z2-7]{16}|[0-9a-f]{32}|(?:(?:$change)[0-9A-Za-z_-]*){4}};
  return grep { !/\A[a-z]+[0-9]+[a-z]+\z/ && /(?:$change).*(?:$change)/ } $parts =~ /[0-9A-Za-z]{12,}/g;
}

# --- apt's settings

sub read_settings {
  ($settings) = @_;
  while ($settings =~ /^Config-Item: ([^=\n]*)=(.*)/gm) { $setting{lc $1} = $2 =~ s/%([0-9a-f]{2})/chr hex $1/gier }
  find_passwords();
  find_certificates();
  find_unsigned();
  return;
}

sub is_set { return ($setting{lc $_[0]} // q{}) =~ /\A(?:1|yes|true|with|on|enable)\z/i }

sub find_passwords {
  my $why = 'its server requires a user name and a password, which are never sent to a node';
  for my $text (map { read_file($_) } files('netrc'), files('netrcparts')) {
    while ($text =~ m{\bmachine\s+(?:(https?)://)?(\S+)}g) {
      $own_places{lc "$_://$2"} = $why for $1 || qw(http https);
    }
  }
  return;
}

sub find_certificates {
  for my $name (grep { /\Aacquire::https::(?:.*::)?sslcert\z/ && $setting{$_} } keys %setting) {
    my ($host) = $name =~ /\Aacquire::https::(.*)::sslcert\z/;
    $own_places{'https://' . ($host // q{})} = 'its server requires a client certificate, which is never sent to a node';
  }
  return;
}

# Finds the sources that apt accepts without a signature or with a weak one.
sub find_unsigned {
  my $why = 'its packages are not signed: only HTTPS protects them';
  my @settings = map { "Acquire::Allow$_" } qw(InsecureRepositories WeakRepositories DowngradeToInsecureRepositories);
  $own_places{'https://'} = $why if grep { is_set($_) } 'APT::Get::AllowUnauthenticated', @settings;
  for my $file (files('sourcelist'), files('sourceparts')) {
    my $text = read_file($file) =~ s/^\s*#.*\n?//gmr;
    for my $source (split $file =~ /[.]sources\z/ ? qr/\n\s*\n/ : qr/\n/, $text) {
      # Use each URL only up to its first variable.
      my @places = map { lc } $source =~ m{(https://[^\s\$]+)}g;
      if ($source !~ /\b(?:trusted|allow-(?:insecure|weak|downgrade-to-insecure))\s*[=:]\s*(?!no|false|without|off|disable|0)/i) {
        push @signed_places, @places;
        next;
      }
      $has_unsigned = 1 if @places;
      # The servers of this source are in a mirror list and unknown here, so exclude all HTTPS URLs.
      $own_places{'https://'} = $why if $source =~ /\bmirror[+:]/i;
      $own_places{$_} = $why for @places;
    }
  }
  return;
}

# Returns the path of Dir::Etc::NAME, resolved as apt does it. For a directory, returns the files in it.
sub files {
  my ($name) = @_;
  my $path = $setting{"dir::etc::$name"} or return;
  for my $folder (@setting{qw(dir::etc dir)}) { $path = "$folder/$path" if $path !~ m{\A/} }
  $path = ($setting{rootdir} // q{}) . $path;
  return $path if !-d $path;
  opendir my $folder, $path or return;
  return map { "$path/$_" } grep { !/\A[.]/ } readdir $folder;
}

# --- Choosing a node

# Probes all nodes in parallel for up to two seconds, and chooses the first one in the list that responds.
sub find_node {
  return if is_known_gone();
  my @tries = map { my $candidate = $_; [$candidate, in_time(sub { is_node_now($candidate) })] } @nodes;
  for (@tries) {
    my ($candidate, $pid) = @$_;
    $node = $candidate if $pid && !defined $node && succeeded($pid);
    kill KILL => $pid if $pid && defined $node && $candidate ne $node;
  }
  tell_gone() if !defined $node;
  return;
}

# apt starts one transport per server, some of them late after a redirect, and each would wait for the nodes again. An
# abstract socket signals that a probe has already failed. The socket disappears when its transport exits at the end of
# the apt run.
sub notice_address { return pack_sockaddr_un("\0imirror-no-node-" . getppid) }

sub tell_gone {
  socket $notice, AF_UNIX, SOCK_DGRAM, 0 or return;
  return bind $notice, notice_address();
}

sub is_known_gone {
  socket my $socket, AF_UNIX, SOCK_DGRAM, 0 or return;
  return connect $socket, notice_address();
}

sub is_node {
  my ($name) = @_;
  return succeeded(in_time(sub { is_node_now($name) }));
}

# Checks the response body, because on another network this address may belong to a server that accepts any request.
sub is_node_now {
  my ($name) = @_;
  my $socket = connection($name) or return;
  syswrite $socket, "GET /-/proxy.pac HTTP/1.0\r\nHost: $name\r\n\r\n";
  my $answer = q{};
  while (sysread $socket, $answer, 4096, length $answer) { return 1 if $answer =~ m{\AHTTP/1[.]\d 200.*FindProxyForURL}s }
  return;
}

sub reaches {
  my ($uri) = @_;
  return 1 if grep { /\Aacquire::https?::proxy/ && $setting{$_} } keys %setting;
  return 1 if grep { /_proxy\z/i } keys %ENV;
  my ($scheme, $server) = $uri =~ m{\A(https?)://([^/]+)};
  $server .= $scheme eq 'https' ? ':443' : ':80' if $server !~ /:\d+\z/;
  return $reached{$server} //= succeeded(in_time(sub { connection($server) }));
}

# Runs a function in a child process with a two-second timeout, and returns the PID. A DNS lookup cannot be interrupted
# in any other way.
sub in_time {
  my ($what) = @_;
  my $pid = fork // return;
  return $pid if $pid;
  local @SIG{qw(ALRM INT TERM HUP)} = ('DEFAULT') x 4;
  alarm 2;
  POSIX::_exit($what->() ? 0 : 1);
}

sub succeeded {
  my ($pid) = @_;
  return defined $pid && waitpid($pid, 0) == $pid && $? == 0;
}

# Connects to all addresses of HOST:PORT in parallel, and returns the first socket that succeeds.
sub connection {
  my ($server) = @_;
  my ($host, $port) = $server =~ /\A\[?(.*?)\]?:(\d+)\z/ or return;
  my ($error, @places) = getaddrinfo($host, $port, {socktype => SOCK_STREAM});
  my ($waiting, %sockets) = (q{});
  for my $place (@places) {
    socket my $socket, $place->{family}, SOCK_STREAM, 0 or next;
    fcntl $socket, F_SETFL, O_NONBLOCK;
    connect $socket, $place->{addr};
    vec($waiting, fileno $socket, 1) = 1;
    $sockets{fileno $socket} = $socket;
  }
  while (%sockets && select undef, my $ready = $waiting, undef, undef) {
    for my $number (grep { vec $ready, $_, 1 } keys %sockets) {
      my $socket = delete $sockets{$number};
      vec($waiting, $number, 1) = 0;
      next if unpack 'i', getsockopt $socket, SOL_SOCKET, SO_ERROR;
      fcntl $socket, F_SETFL, 0;
      return $socket;
    }
  }
  return;
}

# --- Processes and messages

# Starts one of apt's own transports, with pipes to its standard input and output.
sub transport {
  my ($name) = @_;
  pipe my $from, my $out or die "$0: $!\n";
  pipe my $in, my $to or die "$0: $!\n";
  my $pid = fork // die "$0: $!\n";
  if (!$pid) {
    local $SIG{PIPE} = 'DEFAULT';
    open STDIN, '<&', $in or die "$0: $!\n";
    open STDOUT, '>&', $out or die "$0: $!\n";
    exec "$TRANSPORTS/$name" or POSIX::_exit(100);
  }
  return {from => $from, to => $to, pid => $pid, text => q{}};
}

# Returns the settings for the upstream transport. If no node responds, removes manually configured proxies that appear
# to be nodes, possibly under another name.
sub own_settings {
  return $settings if defined $node;
  my %proxies = map { $_ => 1 } $settings =~ m{^Config-Item: Acquire::https?::Proxy[^=\n]*=http://([^/\n]+)/?$}gim;
  for my $proxy (keys %proxies) {
    next if !grep({ $_ eq $proxy } @nodes) && ($proxy !~ /:3142\z/ || succeeded(in_time(sub { connection($proxy) })));
    $settings =~ s{^Config-Item: Acquire::https?::Proxy[^=\n]*=http://\Q$proxy\E/?\n}{}gim;
  }
  return $settings;
}

# Starts the transport for the node, without proxy settings or credentials.
sub ask_node_first {
  my ($uri) = @_;
  delete local @ENV{grep { /_proxy\z/i } keys %ENV};
  $by_node = transport('http');
  my $for_node = $settings =~ s/^Config-Item: Acquire::https?::Proxy.*\n//gimr;
  $for_node =~ s{^(Config-Item: Dir::Etc::netrc(?:parts)?=).*}{$1/dev/null}gim;
  $for_node .= 'Config-Item: Acquire::http::Pipeline-Depth=' . depth_at_node($uri) . "\n";
  defined next_message($by_node) ? send_to($by_node, $for_node) : undef $by_node;
  return;
}

# A node fetches pipelined requests in parallel, so it receives apt's whole queue, unless the administrator has set a depth for this server.
# apt starts one transport for each server. `Pipeline-Depth` counts the requests that follow the first one.
sub depth_at_node {
  my ($uri) = @_;
  my ($scheme, $host) = lc($uri) =~ m{\A(https?)://([^/:]+)};
  my @scopes = $scheme ? ("${scheme}::$host", $scheme, "http::$host", 'http') : 'http';
  my ($depth) = grep { length } map { $setting{"acquire::${_}::pipeline-depth"} } @scopes;
  return $depth // $QUEUE - 1;
}

# The longer queue is only for nodes. A mirror receives no more requests at once than apt's default queue would allow.
sub with_default_depth {
  my ($message) = @_;
  return $message if ($setting{'acquire::max-pipeline-depth'} // q{}) ne $QUEUE;
  my $limit = $DEFAULT_QUEUE - 1;
  $message =~ s/^Config-Item: Acquire::https?::(?:[^=\n]*::)?Pipeline-Depth=\K(\d+)$/$1 > $limit ? $limit : $1/gime;
  return length $setting{'acquire::http::pipeline-depth'} ? $message : "${message}Config-Item: Acquire::http::Pipeline-Depth=$limit\n";
}

# Switches to apt's sandbox user as apt's own transports do: permanently, and without supplementary groups.
sub drop_privileges {
  my $user = $setting{'apt::sandbox::user'} or return;
  return if $> != 0;
  my ($uid, $gid) = (getpwnam $user)[2, 3] or return;
  $) = "$gid $gid";
  setgid($gid) && setuid($uid) or die "$0: cannot switch to user $user: $!\n";
  return;
}

# Waits for input and returns the peers that are readable.
sub wait_for {
  my (@peers) = @_;
  my $waiting = q{};
  vec($waiting, fileno $_->{from}, 1) = 1 for @peers;
  select $waiting, undef, undef, %asked ? $PATIENCE : undef;
  return grep { vec $waiting, fileno $_->{from}, 1 } @peers;
}

sub read_from {
  my ($peer) = @_;
  return sysread $peer->{from}, $peer->{text}, 65536, length $peer->{text};
}

sub take_message {
  my ($peer) = @_;
  return $peer->{text} =~ s/\A\n*(.+?\n)\n//s ? $1 : undef;
}

sub next_message {
  my ($peer) = @_;
  while (1) {
    my $message = take_message($peer);
    return $message if defined $message;
    read_from($peer) or return;
  }
}

sub send_to {
  my ($peer, $message) = @_;
  $message .= "\n";
  while (length $message) {
    my $written = syswrite $peer->{to}, $message or return;
    substr $message, 0, $written, q{};
  }
  return;
}

sub field {
  my ($message, $name) = @_;
  return $message =~ /^\Q$name\E: *(.*)/mi ? $1 : q{};
}

sub end {
  my ($peer) = @_;
  kill INT => $peer->{pid};
  waitpid $peer->{pid}, 0;
  return;
}

sub leave {
  my ($own) = @_;
  end($_) for grep { defined } $own, $by_node;
  exit 0;
}

sub debug {
  my ($text) = @_;
  print {*STDERR} "imirror: $text\n" if is_set('Debug::Acquire::imirror');
  return;
}

sub read_file {
  my ($path) = @_;
  open my $file, '<', $path or return q{};
  local $/ = undef;
  my $text = <$file>;
  close $file or return q{};
  return $text // q{};
}

main(@ARGV);
