
# --- Relaying messages between apt and the two transports

sub main {
  # Restore standard error. The launcher script discards it to hide Perl's startup messages, such as locale warnings,
  # and passes the original as descriptor 3.
  if (open my $errors, '>&=', 3) {
    open STDERR, '>&', $errors or exit 1;
    close $errors or exit 1;
  }
  local @SIG{qw(INT TERM HUP)} = (\&end_session) x 3;
  local $SIG{PIPE} = 'IGNORE';
  $apt = new_peer(\*STDIN, \*STDOUT);
  start_node_transport();
  # apt's transports for HTTP and HTTPS are the same program, so the capabilities message of the HTTP transport is valid
  # for both schemes.
  queue_message($apt, receive_message($node_transport) // exit 1);
  flush_messages($apt);
  eval { start_session(); relay_messages(); 1 } or print {*STDERR} "imirror: the apt transport failed: $@";
  return end_session();
}

# Reads apt's configuration and first request, and chooses the node. apt starts one transport for each server.
sub start_session {
  $configuration = receive_message($apt) // end_session();
  parse_configuration();
  my $request = receive_message($apt) // end_session();
  $first_uri = field($request, 'URI');
  @listed_nodes = split q{ }, read_file("$HERE/nodes");
  @exclusions = split q{ }, read_file("$HERE/exclusions");
  $node = choose_node($first_uri);
  if (defined $node) {
    queue_message($node_transport, node_configuration($first_uri));
  } else {
    stop_node_transport();
  }
  # Start the upstream transport before dropping privileges. A transport opens apt's password files at startup, and only
  # root can read them.
  upstream() if %authenticated_prefixes;
  drop_privileges();
  handle_apt_message($request);
  return if !%pending || !is_mutable_metadata($request);
  # A probe follows each Release file. Load the probes' modules once, while the node is waiting for upstream.
  flush_messages($node_transport);
  return eval { require Fcntl; require Socket };
}

sub relay_messages {
  while (1) {
    while (defined(my $message = take_message($apt))) { handle_apt_message($message) }
    while ($node_transport && defined(my $message = take_message($node_transport))) { handle_node_message($message) }
    while ($upstream_transport && defined(my $message = take_message($upstream_transport))) {
      handle_upstream_message($message);
    }
    while ($trial_transport && defined(my $message = take_message($trial_transport))) { handle_trial_message($message) }
    end_overdue_trial();
    for my $peer (flush_and_wait()) {
      next if read_input($peer);
      return if !$node_transport || $peer != $node_transport;
      abandon_node('the apt HTTP transport for the node exited');
    }
    check_silent_node() if %pending && time - $last_node_message >= $SILENCE_TIMEOUT;
  }
}

# Leaves a silent node unless it is only waiting for upstream. A node that is shutting down refuses the probe, although
# it keeps its connections open for some seconds.
sub check_silent_node {
  return replace_node('the node stopped responding') if !is_node_up();
  give_up_check() if $ENV{IMIRROR_CHECK} && ++$silent_periods >= 2;
  return $last_node_message = time;
}

# Fails the pending requests of the setup's test. Otherwise the setup would wait a minute for a node that cannot reach
# upstream.
sub give_up_check {
  for my $uri (map { field($_, 'URI') } delete @pending{sort keys %pending}) {
    my ($server) = $uri =~ m{\A\w+://([^/]+)};
    debug("$uri: $node cannot reach $server within " . 2 * $SILENCE_TIMEOUT . ' seconds');
    queue_message($apt, "400 URI Failure\nURI: $uri\nMessage: no response\nTransient-Failure: true\n");
  }
  return;
}

sub start_node_transport {
  delete local @ENV{grep { /_proxy\z/i } keys %ENV};
  return $node_transport = start_transport('http');
}

sub stop_node_transport {
  stop_transport($node_transport) if $node_transport;
  undef $node_transport;
  return;
}

# Returns the upstream transport, and starts it if necessary.
sub upstream { return $upstream_transport //= start_upstream_transport($apt_scheme) }

sub start_upstream_transport {
  my ($scheme) = @_;
  my $transport = start_transport($scheme);
  receive_message($transport) // die "$TRANSPORTS/$scheme did not start\n";
  queue_message($transport, upstream_configuration() . upstream_timeout_settings());
  return $transport;
}

sub handle_apt_message {
  my ($message) = @_;
  return queue_message(upstream(), $message) if $message !~ /\A600/;
  my $uri = field($message, 'URI');
  my ($node_url, $why) = route_request($uri, $message);
  if (!$node_url) {
    debug("$uri: $why");
    return queue_message(upstream(), $message);
  }
  $last_node_message = time if !%pending;
  $pending{$node_url} = $message;
  return queue_message($node_transport, with_uri($message, $node_url) =~ s/^Proxy:.*\n//mr);
}

sub handle_node_message {
  my ($message) = @_;
  $last_node_message = time;
  my $node_url = field($message, 'URI');
  # Forward messages that belong to no request, such as warnings.
  return queue_message($apt, $message) if !$node_url;
  my $request = $pending{$node_url} or return;
  my ($status, $uri) = (substr($message, 0, 3), field($request, 'URI'));
  $has_started{$node_url} = 1 if $status eq '200';
  my $why =
      $status eq '201' ? find_file_problem($message, $request)
    : $status eq '400' ? field($message, 'Message') || 'the request failed'
    : $status eq '103' ? 'the node responded with a redirect'
    : return queue_message($apt, with_uri($message, $uri));
  return replace_node($why) if field($message, 'FailReason') eq 'ConnectionRefused';
  delete $pending{$node_url};
  return handle_metadata($node_url, $request, with_uri($message, $uri)) if !$why && is_mutable_metadata($request);
  my $hides_error = $why && is_hidden_error($uri, $node_url, $message);
  if (!$why || !can_reach_upstream($uri) && !$hides_error) {
    debug("$uri: from $node") if !$why;
    return queue_message($apt, with_uri($message, $uri));
  }
  debug("$uri: $node: $why");
  return try_upstream($request, with_uri($message, $uri))
    if field($message, 'FailReason') eq 'HttpError404' && is_mutable_metadata($request);
  unlink field($message, 'Filename') if $status eq '201';
  $node_errors{$uri} = with_uri($message, $uri) if $status eq '400' && !$hides_error;
  # apt retries a failed request three times, and each retry would wait for the node's timeout again.
  $has_timed_out{$uri} = 1
    if field($message, 'FailReason') =~ /\A(?:HttpError504|Timeout)/ && !can_reach_upstream($uri);
  retry_upstream($node_url, $request);
  # If the node is down, stop using it now. Otherwise each pending request would time out in turn.
  my $is_network_error = field($message, 'FailReason') =~ /\A(?:Connection|Timeout|ResolveFailure|TmpResolve)/;
  return abandon_node($why) if $is_network_error && !is_node_up();
  # The other sources on a server that is gone would time out in turn too, unless the node has their metadata.
  return stop_using_node($why) if $has_timed_out{$uri} && is_mutable_metadata($request) && !has_cached_pending_file();
  return;
}

# Returns whether apt must never see this failure of the node, even if upstream is unreachable. Older nodes reject all
# requests by digest. After a gateway error, a network error or a refusal by the node, only apt's own error names the
# server and the cause. A server's own 403 is not hidden, because some servers use that status for a missing file.
sub is_hidden_error {
  my ($uri, $node_url, $message) = @_;
  my $reason = field($message, 'FailReason');
  return 1 if is_by_digest($node_url) || $message =~ /\A400/ && $reason !~ /\AHttpError(?!50[24])/;
  return $reason eq 'HttpError403' && !can_reach_upstream($uri) && is_refused_by_node($node_url);
}

# Forwards a message from the upstream transport to apt. If a request failed on the node and upstream is unreachable
# too, apt receives the node's error instead.
sub handle_upstream_message {
  my ($message) = @_;
  my $node_error = $message =~ /\A(?:201|400)/ && delete $node_errors{field($message, 'URI')};
  my $is_unreachable = $node_error && $message =~ /\A400/ && field($message, 'FailReason') !~ /\AHttpError/;
  return queue_message($apt, $is_unreachable ? $node_error : $message);
}

sub retry_upstream {
  my ($node_url, $request) = @_;
  discard_unverified_part($node_url, $request);
  return queue_message(upstream(), $request);
}

# Deletes a partial file that was requested from the node by digest, so that no other download resumes from its bytes.
sub discard_unverified_part {
  my ($node_url, $request) = @_;
  unlink field($request, 'Filename') if delete $has_started{$node_url} && is_by_digest($node_url);
  return;
}

# Moves the pending requests from a node that has stopped to the next node, if there is one. Otherwise every client of
# the stopped node would download the rest of its upgrade over the uplink.
sub replace_node {
  my ($why) = @_;
  # The transport's connection would delay the node's restart. Nor does apt's transport try an address again once that
  # has refused a connection.
  stop_node_transport();
  my $next = $node_changes_left-- > 0 && choose_next_node() or return abandon_node($why);
  debug("Continuing with $next: $why");
  discard_unverified_part($_, $pending{$_}) for keys %pending;
  my @requests = delete @pending{sort keys %pending};
  $node = $next;
  receive_message(start_node_transport()) // die "$TRANSPORTS/http did not start\n";
  queue_message($node_transport, node_configuration($first_uri));
  handle_apt_message($_) for @requests;
  return;
}

# Stops using a node that is down, and tells the transports for other servers not to try it.
sub abandon_node {
  my ($why) = @_;
  post_no_node_notice() if @listed_nodes == 1;
  return stop_using_node($why);
}

sub stop_using_node {
  my ($why) = @_;
  debug("Skipping $node for the rest of this run: $why");
  stop_node_transport();
  retry_upstream($_, delete $pending{$_}) for sort keys %pending;
  return;
}

# Returns why the file that was downloaded from the node is unusable, or an empty string. apt also verifies files, but
# would fail instead of retrying the download upstream.
sub find_file_problem {
  my ($response, $request) = @_;
  my $is_verified;
  while ($request =~ /^Expected-(SHA\d+): *(\w+)/gm) {
    my ($algorithm, $expected) = ($1, lc $2);
    my $actual = lc field($response, "$algorithm-Hash") or next;
    return 'the file does not match the expected checksum' if $actual ne $expected;
    $is_verified = 1;
  }
  return q{} if $is_verified;
  return 'the checksum of the downloaded file could not be verified' if is_by_digest(field($response, 'URI'));
  return q{} if field($response, 'IMS-Hit') || field($request, 'URI') !~ m{/(?:InRelease|Release[.]gpg)\z};
  return read_file(field($response, 'Filename')) =~ /\A-----BEGIN PGP/ ? q{} : 'the file has no PGP signature';
}

# This call comes last, so that a truncated copy of this file does nothing.
main();
