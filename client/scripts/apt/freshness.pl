
# --- Stale metadata. A node that cannot revalidate a Release file serves its old copy. That would hide updates from a
# machine that can reach the repository itself, so upstream is tried first.

# Returns whether apt requests metadata whose checksum it does not know yet. A signature follows its Release file.
sub is_mutable_metadata {
  my ($request) = @_;
  return field($request, 'Index-File') && $request !~ /^Expected-SHA/m && field($request, 'URI') !~ /[.]gpg\z/;
}

# Sets the node's stale file aside and sends the request upstream, unless upstream is unreachable.
sub hold_stale_response {
  my ($request, $response) = @_;
  my ($uri, $file) = (field($request, 'URI'), field($request, 'Filename'));
  return queue_message($apt, accept_stale_response($response)) if !can_reach_upstream($uri);
  rename $file, "$file.stale";
  $stale_responses{$uri} = $response;
  return queue_message(upstream(), $request);
}

# Takes a message from the upstream transport, and returns the message for apt. That is the node's stale response if the
# request has failed upstream too.
sub settle_stale_response {
  my ($message) = @_;
  my $uri = field($message, 'URI');
  my $response = $message =~ /\A(?:103|201|400)/ && delete $stale_responses{$uri} or return $message;
  my $file = field($response, 'Filename');
  if ($message =~ /\A400/) {
    unlink $file;
    rename "$file.stale", $file;
    return accept_stale_response($response);
  }
  debug("$uri: $STALE");
  unlink "$file.stale";
  push @stale_directories, lc $uri =~ s{[^/]*\z}{}r;
  return $message;
}

# Makes apt print a warning about a stale response, and returns that response.
sub accept_stale_response {
  my ($response) = @_;
  my $uri = field($response, 'URI');
  debug("$uri: from $node");
  queue_message($apt, "104 Warning\nURI: $uri\nMessage: imirror: The repository is unavailable, so an old copy of its "
      . "metadata from $node is used. Updates may be missing.\n");
  return $response;
}
