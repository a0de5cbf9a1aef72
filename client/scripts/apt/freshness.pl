
# --- Stale metadata. A node that cannot revalidate a Release file serves its old copy. That would hide updates from a
# machine that can reach the repository itself, so upstream is tried first. The same holds for a file that the node
# reports as missing.

# Upstream works if it accepts a connection within $PROBE_TIMEOUT and responds within this many seconds.
# shared/freshness.sh implements the same rule.
my $UPSTREAM_TIMEOUT = 5;

# How often a request is repeated because the node has received newer metadata than it has just served.
my $REPEATS_MAX = 2;

my ($is_upstream_silent, %revalidation_sockets, %repeat_counts);

# Returns whether apt requests metadata whose checksum it does not know yet. A signature follows its Release file.
sub is_mutable_metadata {
  my ($request) = @_;
  return field($request, 'Index-File') && $request !~ /^Expected-SHA/m && field($request, 'URI') !~ /[.]gpg\z/;
}

# Checks metadata that the node has served, and forwards the response to apt if the metadata is current.
sub handle_metadata {
  my ($node_url, $request, $response) = @_;
  my $uri = field($request, 'URI');
  my $freshness = query_freshness($node_url);
  if ($freshness =~ /\A\S+ 200.*\r\n\r\nupdated/s && $repeat_counts{$uri}++ < $REPEATS_MAX) {
    debug("$uri: $node has a newer version now");
    unlink field($request, 'Filename');
    return handle_apt_message($request);
  }
  if ($freshness =~ /\A\S+ 502/) {
    # apt requests Release files one at a time. Make the node wait for all the others at once.
    $revalidation_sockets{$_} //= send_request($node, freshness_path($_))
      for grep { is_mutable_metadata($pending{$_}) } keys %pending;
    my $probes_began_at = time;
    my $should_skip_mirror = has_better_mirror($request, $freshness);
    # Upstream's responses for other files are not read during the probes.
    $trial_deadline += time - $probes_began_at if $trial_deadline;
    return try_upstream($request, $response) if !$should_skip_mirror;
    debug("$uri: $STALE, so apt tries its next mirror");
    unlink field($request, 'Filename');
    return queue_message($apt, "400 URI Failure\nURI: $uri\nMessage: imirror: $node cannot revalidate this file\n");
  }
  debug("$uri: from $node");
  warn_of_stale_metadata($uri, 'has an update that is not fully cached yet') if $freshness =~ /\A\S+ 409/;
  # apt takes all indexes from the mirror to which the Release file is redirected, so that they match each other.
  my ($scheme, $name) = $uri =~ m{\A(\w+).*/(.*)};
  my ($target) = $freshness =~ m{^(?i:Location): ((?:https|$scheme)://[!-~]+/\Q$name\E)\r$}m;
  return queue_message($apt, $response) if !$target;
  unlink field($request, 'Filename');
  return queue_message($apt, "103 Redirect\nURI: $uri\nNew-URI: $target\n");
}

# Sets the node's response and its file aside, and sends the request upstream unless upstream has already failed.
sub try_upstream {
  my ($request, $response) = @_;
  my ($uri, $file) = (field($request, 'URI'), field($response, 'Filename'));
  rename $file, "$file.stale" if $file;
  $trial_deadline = time + $UPSTREAM_TIMEOUT if !%held_responses;
  $held_responses{$uri} = $response;
  return release_response($uri) if $is_upstream_silent || !can_reach_upstream($uri);
  return queue_message($trial_transport //= start_upstream_transport($apt_scheme), $request);
}

# Forwards upstream's response to apt, or else the node's response if the request has failed upstream too.
sub handle_trial_message {
  my ($message) = @_;
  my $uri = field($message, 'URI');
  # Once a file has begun to arrive, apt's own timeout applies.
  undef $trial_deadline if $message =~ /\A200/;
  return queue_message($apt, $message) if $message !~ /\A(?:103|201|400)/ || !$held_responses{$uri};
  $trial_deadline = time + $UPSTREAM_TIMEOUT;
  my $file = field($held_responses{$uri}, 'Filename');
  return release_response($uri) if $message =~ /\A400/ && ($file || field($message, 'FailReason') !~ /\AHttpError/);
  delete $held_responses{$uri};
  if ($file) {
    debug("$uri: $STALE");
    unlink "$file.stale";
    push @stale_directories, lc $uri =~ s{[^/]*\z}{}r;
  }
  return queue_message($apt, $message);
}

sub end_overdue_trial {
  return if !%held_responses || !$trial_deadline || time <= $trial_deadline;
  stop_transport($trial_transport);
  ($trial_transport, $is_upstream_silent) = (undef, 1);
  release_response($_) for sort keys %held_responses;
  return;
}

# Forwards a response of the node that was held back, with a warning if it has a stale file.
sub release_response {
  my ($uri) = @_;
  my $response = delete $held_responses{$uri};
  my $file = field($response, 'Filename') or return queue_message($apt, $response);
  unlink $file;
  rename "$file.stale", $file;
  debug("$uri: from $node");
  warn_of_stale_metadata($uri, 'is unavailable');
  return queue_message($apt, $response);
}

sub warn_of_stale_metadata {
  my ($uri, $reason) = @_;
  return queue_message($apt, "104 Warning\nURI: $uri\nMessage: imirror: The repository $reason, so an old copy of its "
      . "metadata from $node is used. Updates may be missing.\n");
}
