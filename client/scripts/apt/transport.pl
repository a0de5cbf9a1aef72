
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
  if ($apt_scheme =~ /\Amirror/) {
    eval { filter_mirror_method(); 1 } or print {*STDERR} "imirror: the apt transport failed: $@";
    return end_session();
  }
  start_node_transport();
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
  ($node, $node_name) = choose_node($first_uri);
  if (defined $node) {
    queue_message($node_transport, node_configuration($first_uri));
  } else {
    stop_node_transport();
  }
  # Start the upstream transport before dropping privileges. A transport opens apt's password files at startup, and only
  # root can read them.
  upstream() if %authenticated_prefixes;
  # Only root can save the result of the host's lookup.
  route_request(field(without_mark($request), 'URI'), $request);
  drop_privileges();
  return handle_apt_message($request);
}

sub relay_messages {
  while (1) {
    while (defined(my $message = take_message($apt))) { handle_apt_message($message) }
    while ($node_transport && defined(my $message = take_message($node_transport))) { handle_node_message($message) }
    while ($upstream_transport && defined(my $message = take_message($upstream_transport))) {
      handle_upstream_message($message);
    }
    resume_postponed_requests();
    for my $peer (flush_and_wait()) {
      next if read_input($peer);
      return if !$node_transport || $peer != $node_transport;
      abandon_node('the apt HTTP transport for the node exited');
    }
    check_silent_node() if %pending && !is_relayed() && time - $last_node_message >= $SILENCE_TIMEOUT;
  }
}

# Leaves a silent node unless it is only waiting for upstream. A relay does that itself, and changes to another node.
sub check_silent_node {
  return abandon_node('the node stopped responding') if !is_node_up();
  return $last_node_message = time;
}

sub start_node_transport {
  delete local @ENV{grep { /_proxy\z/i } keys %ENV};
  return $node_transport = start_transport('http');
}

# Stops the node's transport, and deletes the partial files from which no other download may resume.
sub stop_node_transport {
  stop_transport($node_transport) if $node_transport;
  undef $node_transport;
  discard_unverified_part($_, $pending{$_}) for keys %pending;
  return;
}

# Returns the upstream transport, and starts it if necessary.
sub upstream {
  return $upstream_transport if $upstream_transport;
  $upstream_transport = start_transport($apt_scheme);
  receive_message($upstream_transport) // die "$TRANSPORTS/$apt_scheme did not start\n";
  queue_message($upstream_transport, upstream_configuration() . upstream_timeout_settings());
  return $upstream_transport;
}

sub handle_apt_message {
  my ($message) = @_;
  return queue_message(upstream(), $message) if $message !~ /\A600/;
  my $request = without_mark($message);
  my $count = push @{$requests{field($request, 'URI')}}, $message;
  return $count > 1 || start_request($request);
}

sub start_request {
  my ($request) = @_;
  return reply(held_error($request)) if held_error($request);
  record_attempt($request);
  my $uri = field($request, 'URI');
  my ($node_url, $why) = locate_on_node($uri, $request);
  return if $node_url && request_from_next_mirror($request);
  return request_from_node($node_url, $request) if $node_url && !$pending{$node_url};
  $why //= 'the node is already sending it for another source';
  debug("$uri: $why");
  return queue_message(upstream(), $request);
}

sub request_from_node {
  my ($node_url, $request) = @_;
  if (%pending) { request_early($node_url, $request) } else { $last_node_message = time }
  $pending{$node_url} = $request;
  return queue_message($node_transport, with_uri($request, $node_url) =~ s/^Proxy:.*\n//mr);
}

# Sends apt a message. An error can wait for its retry, or be replaced by an old copy.
sub reply {
  my ($message) = @_;
  my $waiting = $requests{field($message, 'URI')} or return queue_message($apt, $message);
  return if $message =~ /\A400/ && postpone_error(without_mark($waiting->[0]), $message);
  record_download() if $message =~ /\A201/;
  return send_reply($message);
}

# Sends apt a message about a request at once, with the URL as apt has requested it.
sub send_reply {
  my ($message) = @_;
  my $uri = field($message, 'URI');
  my $waiting = $requests{$uri};
  queue_message($apt, with_uri($message, field($waiting->[0], 'URI')));
  return if $message !~ /\A(?:103|201|400)/;
  shift @{$waiting};
  return @{$waiting} ? start_request(without_mark($waiting->[0])) : delete $requests{$uri};
}

sub handle_node_message {
  my ($message) = @_;
  $last_node_message = time;
  my $node_url = field($message, 'URI');
  # Forward messages that belong to no request, such as warnings. apt's transports for HTTP and HTTPS are the same program,
  # so the capabilities of the HTTP transport are valid for both schemes.
  return queue_message($apt, $message) if !$node_url;
  my $request = $pending{$node_url} or return;
  my ($status, $uri) = (substr($message, 0, 3), field($request, 'URI'));
  my $response = with_uri($message, $uri);
  $has_started{$node_url} = 1 if $status eq '200';
  my $why =
      $status eq '201' ? find_file_problem($message, $request)
    : $status eq '400' ? field($message, 'Message') || 'the request failed'
    : $status eq '103' ? 'the node responded with a redirect'
    : return reply($response);
  return abandon_node($why) if field($message, 'FailReason') eq 'ConnectionRefused';

  delete $pending{$node_url};
  return $why ? reply(held_error($request)) : accept_old_copy($node_url, $response) if held_error($request);
  return handle_node_failure($node_url, $request, $response, $why) if $why;
  return handle_metadata($node_url, $request, $response) if is_top_level_metadata($request);
  debug("$uri: from $node_name");
  return reply($response);
}

sub handle_node_failure {
  my ($node_url, $request, $response, $why) = @_;
  my $reason = field($response, 'FailReason');
  $has_node_login_timed_out = 1 if $node_url =~ m{/-/private/} && $reason =~ /\A(?:HttpError504|Timeout)/;
  unlink field($response, 'Filename') if $response =~ /\A201/;
  discard_unverified_part($node_url, $request);
  avoid_silent_mirror($request) if $reason eq 'HttpError504';
  try_next_mirror($node_url, $request, $response, $why);

  # If the node is down, stop using it now. Otherwise each pending request would time out in turn.
  return if $reason !~ /\A(?:Connection|Timeout|ResolveFailure|TmpResolve)/ || is_node_up();
  return abandon_node($why);
}

# Sends a request that has failed on the node upstream. If upstream is unreachable, apt may get the node's error instead.
sub fall_back {
  my ($node_url, $request, $response, $why) = @_;
  my ($uri, $reason) = (field($request, 'URI'), field($response, 'FailReason'));
  my $is_metadata = field($request, 'Index-File') || $uri =~ m{/Release[.]gpg\z};
  if ($is_metadata && is_site_offline()) {
    # Neither error is transient, so an old copy follows at once.
    return reply($response) if $reason eq 'HttpError404';
    return reply("400 URI Failure\nURI: $uri\nMessage: imirror: The site is declared offline.\n")
      if !needs_mirror_while_offline($request);
  }

  my $hides_error = is_hidden_error($uri, $node_url, $response);
  return reply($response) if !can_reach_upstream($uri) && !$hides_error;

  debug("$uri: $node_name: $why");
  $node_errors{$uri} = $response if $response =~ /\A400/ && !$hides_error;
  # apt retries a failed request three times, and each retry would wait for the node's timeout again.
  $has_failed_on_node{$uri} = 1
    if $reason =~ /\A(?:HttpError504|Timeout)/ && !can_reach_upstream($uri) && !is_top_level_metadata($request);
  return retry_upstream($node_url, $request);
}

# Returns whether the node has no old copy of the request's repository. The mirror is then the only chance, and may be
# within the site. If it is not, apt only warns about its own error, whereas the hook's would fail the whole refresh.
sub needs_mirror_while_offline {
  my ($request) = @_;
  return url_of_old_copy($request) && !may_have_old_copy($request) if is_top_level_metadata($request);
  my $source = $index_sources{directory_of(field($request, 'URI'))};
  return defined $source && $source eq q{};
}

# Returns whether apt must never see this failure of the node, even if upstream is unreachable. After a failed request by
# digest, a gateway error, a network error or a refusal by the node, only apt's own error names the server and the cause.
# A server's own 403 is not hidden, because some servers use that status for a missing file. apt must not get a rejected
# file, and would take the node's redirect to the requested URL for a loop.
sub is_hidden_error {
  my ($uri, $node_url, $message) = @_;
  my $reason = field($message, 'FailReason');
  return 1 if $message =~ /\A201/ || $message =~ /\A103/ && path_on_node($node_url) =~ m{\A/-/live/};
  return 1 if relies_on_digest($node_url) || $message =~ /\A400/ && $reason !~ /\AHttpError(?!50[24])/;
  return $reason eq 'HttpError403' && !can_reach_upstream($uri) && is_refused_by_node($node_url);
}

# Forwards a message from the upstream transport to apt. If a request failed on the node and upstream is unreachable
# too, apt receives the node's error instead.
sub handle_upstream_message {
  my ($message) = @_;
  my $uri = field($message, 'URI');
  $index_sources{directory_of($uri)} = q{} if $message =~ /\A201/ && $uri =~ m{/(?:In)?Release\z};
  my $node_error = $message =~ /\A(?:201|400)/ && delete $node_errors{$uri};
  my $is_unreachable = $node_error && $message =~ /\A400/ && field($message, 'FailReason') !~ /\AHttpError/;
  return reply($is_unreachable ? $node_error : $message);
}

sub retry_upstream {
  my ($node_url, $request) = @_;
  discard_unverified_part($node_url, $request);
  return held_error($request) ? reply(held_error($request)) : queue_message(upstream(), $request);
}

# Deletes a partial file that was requested from the node by digest or under another mirror, so that no other download
# resumes from its bytes.
sub discard_unverified_part {
  my ($node_url, $request) = @_;
  return if !delete $has_started{$node_url};
  unlink field($request, 'Filename') if relies_on_digest($node_url) || is_from_other_mirror($request);
  return;
}

# Starts a new transport for the node, and sends it the pending requests of the stopped transport.
sub repeat_pending_requests {
  my @requests = delete @pending{sort keys %pending};
  queue_message(start_node_transport(), node_configuration($first_uri));
  start_request($_) for @requests;
  return;
}

# Stops using a node that is down, and tells the transports for other servers not to try it.
sub abandon_node {
  my ($why) = @_;
  post_no_node_notice() if @listed_nodes == 1 && !is_relayed();
  debug("Skipping $node_name for the rest of this run: $why");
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
  return 'the checksum of the downloaded file could not be verified' if relies_on_digest(field($response, 'URI'));
  return q{} if field($response, 'IMS-Hit') || field($request, 'URI') !~ m{/(?:InRelease|Release[.]gpg)\z};
  return read_file(field($response, 'Filename')) =~ /\A-----BEGIN PGP/ ? q{} : 'the file has no PGP signature';
}

# This call comes last, so that a truncated copy of this file does nothing.
main();
