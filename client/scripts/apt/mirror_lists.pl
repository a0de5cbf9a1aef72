
# --- Mirror lists. For a `mirror:` source, apt tries its next mirror only after an error, and never goes back to an
# earlier one. A stale copy is therefore replaced with an error if another mirror is known to be the better choice.

# The number of other mirrors that are tried.
my $OTHER_MIRRORS_MAX = 7;

# The routes on which a probe has timed out in this run: `node`, or the URL of a server.
my %is_route_silent;

# Returns whether the requested mirror fails for this machine too, and another mirror of its source works or has a more
# recent copy on the node. $freshness is the node's response about the requested mirror's copy. The mirrors are tried one
# at a time, because a copy that no client uses must not become the most recent one.
sub has_better_mirror {
  my ($request, $freshness) = @_;
  my @others = urls_on_other_mirrors($request);
  splice @others, $OTHER_MIRRORS_MAX if @others > $OTHER_MIRRORS_MAX;
  # If only the node is cut off, each mirror would otherwise yield to another, and apt would be left with none.
  return 0 if !@others || works_without_node(field($request, 'URI'), $request);
  for my $uri (@others) {
    return 1 if is_better_on_node($uri, $request, $freshness) || works_without_node($uri, $request);
  }
  return 0;
}

sub is_better_on_node {
  my ($uri, $request, $own_freshness) = @_;
  my ($node_url) = route_request($uri, $request);
  return 0 if !$node_url;
  my $path = substr $node_url, length "http://$node";
  my $response = probe_route('node', sub { response_matches($node, $path, qr/\r\n\r\n./s) // q{} });
  my $freshness = query_freshness($node_url);
  return revalidation_time($freshness) > revalidation_time($own_freshness) if $freshness =~ /\A\S+ 502/;
  return $response =~ /\A\S+ 200/ && $response !~ /<html/i;
}

sub works_without_node {
  my ($uri, $request) = @_;
  my ($local_path) = $uri =~ /\A(?:file|copy):(.*)/;
  return -e $local_path if $local_path;
  my ($scheme, $server) = $uri =~ m{\A(https?)://(?:[^/]*@)?([^/]+)} or return 0;
  return 0 if !can_reach_upstream("$scheme://$server");
  my $file = field($request, 'Filename') . '.probe';
  my $transport = start_upstream_transport($scheme);
  queue_message($transport, "600 URI Acquire\nURI: $uri\nFilename: $file\nIndex-File: true\n");
  flush_messages($transport);
  my $is_working = probe_route("$scheme://$server", sub { begins_download($transport, $uri) });
  stop_transport($transport);
  unlink $file;
  return $is_working;
}

# Returns whether the mirror works. A 401 counts if apt has credentials for the mirror, because the probe's transport
# starts without privileges and cannot read them.
sub begins_download {
  my ($transport, $uri) = @_;
  while (defined(my $message = receive_message($transport))) {
    return 1 if $message =~ /^FailReason: HttpError401$/m && matching_prefixes($uri, keys %authenticated_prefixes);
    return $message !~ /\A40/ if $message =~ /\A(?:103|20|40)/;
  }
  return 0;
}

# Runs a probe unless its route has been silent. During an outage, every Release file would otherwise wait again.
sub probe_route {
  my ($route, $function) = @_;
  return q{} if $is_route_silent{$route};
  my $result = run_probe($function, $UPSTREAM_TIMEOUT);
  $is_route_silent{$route} = $? != 0;
  return $result;
}

# A node of an earlier version does not state the time.
sub revalidation_time {
  my ($freshness) = @_;
  return $freshness =~ /^Imirror-Revalidated-At: (\d+)/im ? $1 : 0;
}

# Returns the requested file's URLs on the other mirrors in its source's list, sorted by priority.
sub urls_on_other_mirrors {
  my ($request) = @_;
  my ($uri, $source) = map { field($request, $_) } qw(URI Target-Repo-URI);
  return if $source !~ /\Amirror[+:]/;
  my ($directory) = field($request, 'Target-Base-URI') =~ /\A\Q$source\E(.*)/ or return;
  my $path = $directory . $uri =~ s{.*/}{}r;
  my %priorities;
  for my $line (split /\r?\n/, read_mirror_list($source =~ s{/\z}{}r)) {
    my ($mirror) = $line =~ m{\A([\w+]+:/\S*?)/?(?:\s|\z)} or next;
    next if !is_mirror_for($line, $request);
    $priorities{"$mirror/$path"} = $line =~ /\spriority:(\d+)/ ? $1 : ~0;
  }
  delete $priorities{$uri};
  my @urls = sort { $priorities{$a} <=> $priorities{$b} || $a cmp $b } keys %priorities;
  return @urls;
}

# Returns whether the tags in a line of a mirror list let apt use that mirror for a Release file.
sub is_mirror_for {
  my ($line, $request) = @_;
  my $release = field($request, 'Target-Release');
  return 0 if $line =~ /\stype:/ && $line !~ /\stype:index\b/;
  return $line !~ /\s(?:suite|codename|release):/ || $line =~ /\s(?:suite|codename|release):\Q$release\E(?!\S)/;
}

# Returns the text of a local mirror list, or of the copy that apt has just downloaded.
sub read_mirror_list {
  my ($source) = @_;
  my ($file) = $source =~ /\Amirror[+](?:file|copy):(.*)/;
  my $name = $source =~ s{\A[^/]*//(?:[^/]*@)?}{}r =~ s/([\\|{}\[\]<>"^~_=!@#\$%&*])/sprintf '%%%02x', ord $1/ger;
  $file =~ s/%([0-9a-f]{2})/chr hex $1/gie if $file;
  $file //= configured_path(qw(state lists)) . '/auxfiles/' . $name =~ tr{/}{_}r;
  # The list can be compressed.
  return run_probe(sub { exec "$TRANSPORTS/../apt-helper", 'cat-file', $file });
}
