
# --- Metadata without a checksum, which is mainly the Release file. It comes from the node only if the mirror has just
# confirmed it, then from the mirror itself, and last as the node's old copy. shared/mirrors.sh describes the URLs.

# The node's response for `node_has_logins` and `is_site_offline`.
my $login_response;

# The connection to the node for `request_early`, or 0 if it has failed.
my $early_socket;

# The errors that apt receives if the node has no old copy either, keyed by the original URL.
my %held_errors;

# Returns whether apt requests metadata whose checksum it does not know.
sub is_unverified_metadata {
  my ($request) = @_;
  return field($request, 'Index-File') && $request !~ /^Expected-SHA/m;
}

# Returns whether that metadata determines the version of other files. A signature follows its Release file.
sub is_top_level_metadata {
  my ($request) = @_;
  return is_unverified_metadata($request) && field($request, 'URI') !~ /[.]gpg\z/;
}

# Returns whether this machine may use one of the node's logins.
sub node_has_logins {
  return 0 if $lacks_logins;
  return announces_logins($login_response //= query_node('/-/live/', qr/\A\S+ 200.*\r\n\r\n/s));
}

# Returns whether an administrator has declared the site offline.
sub is_site_offline {
  return scalar(($login_response //= query_node('/-/live/', qr/\A\S+ 200.*\r\n\r\n/s)) =~ /^Imirror-Offline: 1/im);
}

sub announces_logins {
  my ($response) = @_;
  return scalar $response =~ /^Imirror-Logins: 1/im;
}

sub new_run_id { return sprintf '%08x%08x', rand 2**32, rand 2**32 }

sub path_on_node { return substr shift, length "http://$node" }

sub directory_of { return shift =~ s{/[^/]*\z}{}r }

# Returns the URL under which the node serves a file only if its mirror has just confirmed it.
sub live_url {
  my ($node_url) = @_;
  return "http://$node/-/live/run-" . new_run_id() . path_on_node($node_url);
}

# apt's own transport sends a request without a checksum only after the previous response. This sends the same request
# at once, and the node sets its response aside. The requests are pipelined, and their own responses are not needed.
sub request_early {
  my ($node_url, $request) = @_;
  my ($path) = path_on_node($node_url) =~ m{\A/-/live(/run-[!-~]+)\z} or return;
  return if $node_settings =~ /::pipeline-depth=0+$/m;
  # apt would resume the file, so its request would be a different one.
  return if -s field($request, 'Filename');
  my $socket = $early_socket //= connect_to($node) || 0 or return;
  my $agent = $node_settings =~ /::user-agent=(.*)/ ? $1 =~ s/%([0-9a-f]{2})/chr hex $1/gier : $APT_USER_AGENT;
  my $date = field($request, 'Last-Modified');
  my $headers = "Host: $node\r\nUser-Agent: $agent\r\nCache-Control: max-age=0\r\n";
  $headers .= "If-Modified-Since: $date\r\n" if $date;
  return syswrite $socket, "GET /-/early$path HTTP/1.1\r\n$headers\r\n";
}

# Returns the node's report about the metadata that it has just served, which has `moved URL TARGET` if the mirror
# redirects the file to another host.
sub query_report {
  my ($node_url) = @_;
  my ($run_id) = path_on_node($node_url) =~ m{\A/-/live/run-(\w+)} or return q{};
  return query_node("/-/run/$run_id", qr/\A\S+ (?!200)\d|\r\n\r\n.+\n/);
}

# Forwards top-level metadata that the node has served to apt.
sub handle_metadata {
  my ($node_url, $request, $response) = @_;
  my $uri = field($request, 'URI');
  my $report = query_report($node_url);
  debug("$uri: from $node_name");

  # apt takes all indexes from the mirror to which the Release file is redirected, so that they match each other.
  my ($scheme, $name) = $uri =~ m{\A(\w+).*/(.*)};
  my ($target) = $report =~ m{^moved \S+ ((?:https|$scheme)://[!-~]+/\Q$name\E)$}m;
  return reply($response) if !$target;
  unlink field($request, 'Filename');
  return reply("103 Redirect\nURI: $uri\nNew-URI: $target\n");
}

# Returns false with `--error-on=any`, and for PackageKit, which would report no updates without showing the warning.
sub accepts_old_copies {
  return 0 if ($setting{'apt::update::error-mode'} // q{}) eq 'any';
  return !$apt_pid || read_file("/proc/$apt_pid/comm") ne "packagekitd\n";
}

# Returns the URL of the node's old copy of top-level metadata. Returns undef if apt has another mirror to try, or if the
# source bypasses the cache.
sub url_of_old_copy {
  my ($request) = @_;
  my $uri = field($request, 'URI');
  my $name = substr $uri, length directory_of($uri);
  my @node_urls = grep { defined } map { (route_request("$_$name", $request))[0] } mirrors_of_old_copy($request);
  return if !@node_urls;

  my $mirrors = join '/-or-', map { directory_of(path_on_node($_)) } @node_urls;
  return "http://$node/-/kept/" . new_run_id() . "$mirrors/-file-$name";
}

# Returns false if there is certainly no old copy.
sub may_have_old_copy {
  my $node_url = url_of_old_copy(shift) or return 0;
  return !is_missing_on_node($node_url);
}

# Requests the old copy, and returns false if that is not possible.
sub request_old_copy {
  my ($request) = @_;
  my $node_url = url_of_old_copy($request) or return 0;
  unlink field($request, 'Filename');
  request_from_node($node_url, $request);
  return 1;
}

# Returns the error that apt receives if the request for an old copy fails, or undef for any other request.
sub held_error { return $held_errors{field(shift, 'URI')} }

# Forwards an old copy to apt with a warning. Its signature and indexes must come from the same copy.
sub accept_old_copy {
  my ($node_url, $response) = @_;
  my $uri = field($response, 'URI');
  delete $held_errors{$uri};
  $index_sources{directory_of($uri)} = directory_of($node_url);
  debug("$uri: from $node_name");
  reply("104 Warning\nURI: $uri\nMessage: imirror: The repository is unavailable, so an old copy of its metadata from "
      . "the cache is used. Updates may be missing.\n");
  return reply($response);
}
