
# --- Deciding which requests go to the node

my $UNSIGNED = 'only HTTPS protects this source, so its metadata comes from upstream';
my $OWN_LOGIN = 'it has no checksum, so it comes from upstream with the login of this machine';
my $NO_PRIVATE_LINK =
  'this machine reaches its node only over plain HTTP, which would take away the protection of HTTPS';
my $APT_USER_AGENT = 'Debian APT-HTTP/1.3';

# Maps the URL prefixes of servers that require authentication to the reason for bypassing the cache.
my %authenticated_prefixes;

# The hosts and URL prefixes that the administrator has excluded.
my @exclusions;

# The URL prefixes of the apt sources that require a signature, and of the sources that apt accepts without one.
my (@signed_prefixes, @unsigned_prefixes);

# The results of `settings_for_server`, and the one with which the node's transport is configured.
my (%server_settings, $node_settings);

# Returns the URL on the node for a request. If the request must go upstream, returns undef and the reason.
sub route_request {
  my ($uri, $request) = @_;
  return (undef, 'no node responds') if !$node_transport;
  return (undef, 'nodes use plain HTTP, which Dir::Bin::Methods::http disables')
    if ($setting{'dir::bin::methods::http'} // q{}) =~ m{(?:\A|/)false\z};
  my ($scheme, $server, $path) = $uri =~ m{\A(https?)://([^/]+)(/.*)} or return (undef, 'the URL has no path');
  return (undef, 'the URL already points to a node') if grep { $_ eq $server } $node_name, @listed_nodes;
  return (undef, $NO_PRIVATE_LINK) if $scheme eq 'https' && !is_relayed() && !-e "$HERE/plain-http";
  return (undef, 'its URL contains a user name, a query string or a token, which are never sent to a node')
    if is_private($uri);
  return (undef, 'it is excluded with imirror-setup --exclude')
    if grep { "$server$path/" =~ m{\A\Q$_\E[/:&]}i } @exclusions;
  my $settings = settings_for_server($uri);
  return (undef, 'a node follows redirects, which AllowRedirect forbids')
    if $settings =~ /::allowredirect=(?:0|no|false|without|off|disable)$/im;
  return (undef, 'its host has other settings than the previous one') if $settings ne ($node_settings // $settings);
  return (undef, 'a .onion name must not be looked up in DNS') if $server =~ /[.]onion(?::\d+)?\z/i;
  return (undef, 'it has already failed on the node') if $has_failed_on_node{$uri};
  my ($prefix) = matching_prefixes($uri, sort keys %authenticated_prefixes);
  return (undef, $authenticated_prefixes{$prefix}) if $prefix && !may_use_node_login($uri, $request);
  my $conflict = find_address_conflict(lc $server =~ s/:\d*\z//r);
  return (undef, $conflict) if $conflict;
  my $sha256 = stated_sha256($request);
  return $sha256 ? "http://$node/-/private/sha256:$sha256/$server$path" : (undef, $OWN_LOGIN) if $prefix;
  if ($scheme eq 'http') {
    # Add the port to a host name without a domain, so that the node does not mistake it for a configured repository
    # name. `HTTPS` is exempt, because apt-cacher-ng clients write https:// as HTTPS///.
    $server .= ':80' if $server !~ /[.:]|\AHTTPS\z/;
    return "http://$node/$server$path";
  }
  if (is_from_source($uri, $request, @unsigned_prefixes)) {
    # For an unsigned source, apt fetched the package index directly over HTTPS. The digests in that index can be
    # trusted, so packages can be requested from the node by digest.
    my ($algorithm, $digest) = $request =~ /^Expected-(SHA256): (\w+)$/m;
    ($algorithm, $digest) = $request =~ /^Expected-(SHA512): (\w+)$/m if !$digest;
    return (undef, $UNSIGNED) if !$digest || field($request, 'Index-File');
    return "http://$node/by-digest/\L$algorithm:$digest\E/$server$path";
  }
  return (undef, 'only HTTPS protects this file, so it is downloaded directly from upstream')
    if $request !~ /^Expected-SHA/m && !is_signed_release_file($uri, $request);
  return "http://$node/HTTPS///$server$path";
}

# Returns the URL from which the node's transport downloads a request, or undef and the reason for using upstream.
sub locate_on_node {
  my ($uri, $request) = @_;
  my ($node_url, $why) = route_request($uri, $request);
  return (undef, $why) if !$node_url;
  return $node_url if relies_on_digest($node_url);
  return with_stated_digest($node_url, $request) if !field($request, 'Index-File');
  return live_url($node_url) if is_top_level_metadata($request);
  my ($directory) = grep { index($uri, "$_/") == 0 } reverse sort keys %index_sources;
  return is_unverified_metadata($request) ? live_url($node_url) : $node_url if !$directory;
  return (undef, 'its Release file came from upstream') if !$index_sources{$directory};
  return $index_sources{$directory} . substr $uri, length $directory;
}

sub stated_sha256 { return shift =~ /^Expected-SHA256: ([0-9a-f]{64})$/m ? $1 : undef }

# Adds the digest that apt expects to a URL on the node, which can then serve its copy without contacting upstream.
sub with_stated_digest {
  my ($node_url, $request) = @_;
  my $digest = stated_sha256($request);
  return $node_url if !$digest;
  return "http://$node/-/expect/sha256:$digest" . path_on_node($node_url);
}

# Returns whether only a digest vouches for a file from this URL, because its metadata has come from upstream.
sub relies_on_digest {
  my ($node_url) = @_;
  return path_on_node($node_url) =~ m{\A/(?:by-digest|-/private)/};
}

# Returns whether the node may have a login of its own for a request. Without a digest, the node is asked only for the
# setup's test.
sub may_use_node_login {
  my ($uri, $request) = @_;
  return 0 if $uri !~ /\Ahttps:/ || $has_node_login_timed_out;
  return ($request =~ /^Expected-SHA256: /m || $ENV{IMIRROR_CHECK}) && node_has_logins();
}

sub matching_prefixes {
  my ($uri, @prefixes) = @_;
  return grep { index(lc $uri, $_) == 0 } @prefixes;
}

# Returns whether a request belongs to one of these sources. Only the request names the source of a listed mirror.
sub is_from_source {
  my ($uri, $request, @prefixes) = @_;
  return grep { matching_prefixes($_, @prefixes) } $uri, normalise_list(field($request, 'Target-Repo-URI'));
}

# apt drops the empty host from `mirror+file:///PATH`.
sub normalise_list { return shift =~ s{:///}{:/}r }

# Returns whether the URL is a Release file of a signed source. If any source is unsigned, a request that matches no
# source counts as unsigned, because the unsigned source may have redirected to that URL.
sub is_signed_release_file {
  my ($uri, $request) = @_;
  return $uri =~ m{/(?:InRelease|Release|Release[.]gpg)\z}
    && (!@unsigned_prefixes || is_from_source($uri, $request, @signed_prefixes));
}

# Caches the result of `contains_token` for each path component, because most requests share their directories.
my %is_token;

# Returns whether the URL may contain a secret and must not be sent to a node. Implements the same rule as `is_private`
# in shared/urls.sh. tests/fixtures/private_urls.txt has examples.
sub is_private {
  my ($uri) = @_;
  my ($authority, $path) = $uri =~ m{\A\w+://([^/]*)(.*)}s;
  return 1 if $authority =~ /@/ || $uri =~ /[?]/;
  # A password can contain a slash, so that its start looks like a port. A directory such as `@group` is no login.
  return 1 if $authority =~ /:.*\D/ && $path =~ /@/ || $authority =~ /:/ && $path =~ m{[^/]@};
  $path =~ s{/pool\K/.*}{}s;
  return 1 if $path =~ m{/priv/[^/]};
  my @parts = (q{}, split m{/}, $path =~ s{/[^/]*[.][^/]*\z}{}r);
  for my $index (2 .. $#parts) {
    next if $parts[$index - 2] eq 'by-hash' || $parts[$index - 1] =~ /\A(?:guids|blobstore)\z/;
    my $part = $parts[$index] =~ s/\A(?:[0-9]{8}T[0-9]{6}Z|sha256:.*)//r;
    return 1 if $is_token{$part} //= contains_token($part);
  }
  return 0;
}

sub contains_token {
  my ($path) = @_;
  return 1 if $path =~ m{(?<![^=&])eyJ|[0-9a-f]{8}-[0-9a-f]{4}-|[A-Z2-7]{16}|[0-9a-f]{32}};
  return 1 if grep { count_class_changes($_) >= 4 } $path =~ /[0-9A-Za-z_-]{8,}/g;
  return scalar grep { !/\A[a-z]+[0-9]+[a-z]+\z/ && count_class_changes($_) >= 2 } $path =~ /[0-9A-Za-z]{12,}/g;
}

# Counts changes of character class, such as a letter followed by a digit. Access tokens have many such changes, and
# words have few.
sub count_class_changes {
  my ($text) = @_;
  return scalar(() = $text =~ /[a-z][A-Z0-9]|[A-Z][0-9]|[0-9][A-Za-z]/g);
}

# --- apt's settings

sub parse_settings {
  while ($configuration =~ /^Config-Item: ([^=\n]*)=(.*)/gm) {
    my ($name, $value) = (lc $1, $2);
    $setting{$name} = $value =~ s/%([0-9a-f]{2})/chr hex $1/gier;
  }
  return;
}

sub parse_configuration {
  parse_settings();
  find_passwords();
  find_client_certificates();
  classify_sources();
  return;
}

sub is_enabled {
  my ($name) = @_;
  return ($setting{lc $name} // q{}) =~ /\A(?:1|yes|true|with|on|enable)\z/i;
}

sub find_passwords {
  my $why = 'its host requires a user name and a password, which are never sent to a node';
  for my $text (map { read_file($_) } configured_files('netrc'), configured_files('netrcparts')) {
    while ($text =~ m{\bmachine\s+(?:(https?)://)?(\S+)}g) {
      $authenticated_prefixes{lc "$_://$2"} = $why for $1 || qw(http https);
    }
  }
  return;
}

sub find_client_certificates {
  my $why = 'its host requires a client certificate, which is never sent to a node';
  for my $name (grep { /\Aacquire::https::(?:.*::)?sslcert\z/ && $setting{$_} } keys %setting) {
    my ($host) = $name =~ /\Aacquire::https::(.*)::sslcert\z/;
    $authenticated_prefixes{'https://' . ($host // q{})} = $why;
  }
  return;
}

# Finds the sources that apt accepts without a signature or with a weak one.
sub classify_sources {
  my @overrides = map { "Acquire::Allow${_}Repositories" } qw(Insecure Weak DowngradeToInsecure);
  push @unsigned_prefixes, 'https://' if grep { is_enabled($_) } 'APT::Get::AllowUnauthenticated', @overrides;
  for my $file (configured_files('sourcelist'), configured_files('sourceparts')) {
    my $text = read_file($file) =~ s/^\s*#.*\n?//gmr;
    for my $source (split $file =~ /[.]sources\z/ ? qr/\n\s*\n/ : qr/\n/, $text) {
      # Use each URL only up to its first variable.
      my @prefixes = map { lc normalise_list($_) } $source =~ m{((?:https:/|mirror(?:[+]\w+)?:)/[^\s\$]+)}g;
      my $is_unsigned = $source =~ m{\b(?:trusted|allow-(?:insecure|weak|downgrade-to-insecure))\s*[=:]\s*+
        (?!no|false|without|off|disable|0)}ix;
      push @{$is_unsigned ? \@unsigned_prefixes : \@signed_prefixes}, @prefixes;
    }
  }
  return;
}

# Returns the path of Dir::SECTION::NAME, resolved as apt does it, or an empty string.
sub configured_path {
  my ($section, $name) = @_;
  my $path = $setting{"dir::${section}::$name"} or return q{};
  for my $parent (@setting{"dir::$section", 'dir'}) { $path = "$parent/$path" if $path !~ m{\A/} }
  return ($setting{rootdir} // q{}) . $path;
}

# Returns the path of Dir::Etc::NAME. For a directory, returns the files in it.
sub configured_files {
  my ($name) = @_;
  my $path = configured_path('etc', $name) or return;
  return $path if !-d $path;
  opendir my $directory, $path or return;
  return map { "$path/$_" } grep { !/\A[.]/ } readdir $directory;
}

# Returns the apt configuration for the transport that downloads from the node, without proxies or credentials.
sub node_configuration {
  my ($uri) = @_;
  my $message = $configuration =~ s/^Config-Item: Acquire::https?::Proxy.*\n//gimr;
  $message =~ s{^(Config-Item: Dir::Etc::netrc(?:parts)?=).*}{$1/dev/null}gim;
  # The relay listens on 127.0.0.1, which apt would refuse on a machine that uses only IPv6.
  $message .= "Config-Item: Acquire::Connect::AddrConfig=false\nConfig-Item: Acquire::ForceIPv6=false\n" if is_relayed();
  return $message . ($node_settings = settings_for_server($uri));
}

# Returns the HTTP settings that apply to the server of this URL, as settings for all servers. A node fetches pipelined
# requests in parallel, so by default apt's whole request queue is sent at once.
sub settings_for_server {
  my ($uri) = @_;
  my ($scheme, $host) = lc($uri) =~ m{\A(https?)://(?:[^/]*@)?(\[.*?\]|[^/:]+)} or return q{};
  $host =~ tr/[]//d;
  return $server_settings{"$scheme $host"} //= do {
    my %value = (timeout => $NODE_TIMEOUT, 'pipeline-depth' => $QUEUE - 1);
    for my $scope ('http', $scheme, "http::$host", "${scheme}::$host") {
      $value{lc $1} = $2 while $configuration =~ /^Config-Item: Acquire::\Q$scope\E::(?!Proxy)([\w-]+)=(.+)/gim;
    }
    join q{}, map { "Config-Item: Acquire::http::$_=$value{$_}\n" } sort keys %value;
  };
}

# Returns the apt configuration for the upstream transport. imirror lengthens apt's request queue only for the benefit
# of nodes, so the pipeline depth for mirrors is limited to what apt's default queue would allow.
sub upstream_configuration {
  my $message = defined $node ? with_marked_user_agent($configuration) : without_node_proxies($configuration);
  return $message if ($setting{'acquire::max-pipeline-depth'} // q{}) ne $QUEUE;
  my $limit = $DEFAULT_QUEUE - 1;
  $message =~ s/^Config-Item: Acquire::https?::(?:[^=\n]*::)?Pipeline-Depth=\K(\d+)$/$1 > $limit ? $limit : $1/gime;
  return $message if length $setting{'acquire::http::pipeline-depth'};
  return "${message}Config-Item: Acquire::http::Pipeline-Depth=$limit\n";
}

# Marks the requests to a proxy, which may have a node as its parent. That node then sends no old copy.
sub with_marked_user_agent {
  my ($message) = @_;
  return $message if !may_use_proxy();
  $message .= "Config-Item: Acquire::http::User-Agent=$APT_USER_AGENT\n" if !$setting{'acquire::http::user-agent'};
  my $mark = '%20imirror-run/' . new_run_id();
  return $message =~ s/^Config-Item: Acquire::http::(?:[^=\n]*::)?User-Agent=.+\K/$mark/gimr;
}

# Removes manually configured proxies that appear to be nodes, possibly under another name. Such proxies would prevent
# the fallback to upstream. Other proxy software also uses port 3142, so a proxy on that port that is not in the node
# list is kept as long as it accepts connections. A proxy with a login is always kept.
sub without_node_proxies {
  my ($message) = @_;
  my %proxies = map { $_ => 1 } $message =~ m{^Config-Item: Acquire::https?::Proxy[^=\n]*=http://([^/@\n]+)/?$}gim;
  for my $proxy (keys %proxies) {
    next if !grep({ $_ eq $proxy } @listed_nodes) && ($proxy !~ /:3142\z/ || accepts_connections($proxy));
    $message =~ s{^Config-Item: Acquire::https?::Proxy[^=\n]*=http://\Q$proxy\E/?\n}{}gim;
  }
  return $message;
}

# Returns whether apt may reach servers through a proxy, in which case a failed direct connection does not mean that a
# server is unreachable.
sub may_use_proxy {
  return grep({ /\A(?:https?|all)_proxy\z/i && $ENV{$_} } keys %ENV)
    || grep { /\Aacquire::https?::proxy/ && $setting{$_} && $setting{$_} ne 'DIRECT' } keys %setting;
}
