
# --- Mirror lists. For a `mirror:` source, apt's own method redirects each request to a list of URLs, which apt tries
# one at a time. This program also runs around that method, and tells the transports what a URL's place in the list
# requires. The mark has the form of a user name, which apt does not print, and which the transport removes.
#   imirror-also-HEX  the first mirror for any other file. HEX encodes the mirrors that the node tries next
#   imirror-last-HEX  the last mirror for top-level metadata. HEX encodes the directories whose old copy may follow
#
# A file never returns to a mirror that it has left, so apt's list keeps its length and has only the mirrors' errors.

# The number of mirrors that are tried through the node first. shared/mirrors.sh has the same limit.
my $LIVE_ENTRIES_MAX = 8;

# The search for each file under several mirrors on the node, keyed by the URL that apt has requested. A search has the
# `untried` URLs, the `current` one, and the `failure` of apt's own URL as arguments for `fall_back`.
my %searches;

# The servers for which the node has timed out. Later searches skip them, or try them last if apt has named them.
my %is_silent_server;

# Relays messages between apt and its `mirror` method.
sub filter_mirror_method {
  $upstream_transport = start_transport($apt_scheme);
  while (1) {
    while (defined(my $message = take_message($apt))) {
      if ($message =~ /\A601/) {
        $configuration = $message;
        parse_settings();
        drop_privileges();
      }
      queue_message($upstream_transport, $message);
    }
    while (defined(my $message = take_message($upstream_transport))) {
      queue_message($apt, $message =~ /\A103/ ? translate_mirrors($message) : $message);
    }
    for my $peer (flush_and_wait()) { read_input($peer) or return }
  }
}

# Returns the method's redirect with the translated list of URLs.
sub translate_mirrors {
  my ($message) = @_;
  my ($alternatives) = $message =~ /^Alternate-URIs: (.*(?:\n .*)*)/m;
  my @urls = (field($message, 'New-URI'), split /\n /, $alternatives // q{});
  my @first = @urls > $LIVE_ENTRIES_MAX ? @urls[0 .. $LIVE_ENTRIES_MAX - 1] : @urls;
  my @markable = grep { can_carry_mark($_) } @first;

  if ($urls[0] =~ m{/(?:In)?Release\z}) {
    my $directories = join "\n", map { directory_of($_) } @markable;
    # Only a marked URL leads to the old copy, so a list that ends with a login or another scheme repeats a mirror.
    push @urls, $markable[0] if @markable && !can_carry_mark($urls[-1]);
    $urls[-1] = with_mark($urls[-1], 'last-' . unpack 'H*', $directories);
  } elsif (@markable > 1 && $urls[0] !~ /[.]gpg\z/) {
    my ($index) = grep { $urls[$_] eq $markable[0] } keys @urls;
    $urls[$index] = with_mark($markable[0], 'also-' . unpack 'H*', join "\n", @markable[1 .. $#markable]);
  }
  my $list = 'New-URI: ' . shift(@urls) . "\n" . (@urls ? 'Alternate-URIs: ' . join("\n ", @urls) . "\n" : q{});
  return $message =~ s/^(?:New-URI|Alternate-URIs): .*\n(?: .*\n)*//gmr . $list;
}

# Returns whether the URL has no user name yet, and apt passes it to imirror's transport.
sub can_carry_mark {
  my ($scheme) = shift =~ m{\A(https?)://[^/@]+/} or return 0;
  return index($setting{"dir::bin::methods::$scheme"} // q{}, "$HERE/") >= 0;
}

sub with_mark {
  my ($url, $mark) = @_;
  return can_carry_mark($url) ? $url =~ s{//}{//imirror-$mark\@}r : $url;
}

# Returns a request with its mark moved from the URL to a header, which apt's transports ignore.
sub without_mark {
  my ($request) = @_;
  return $request =~ s{^(URI: \w+://)imirror-((?:also|last)-[0-9a-f]*)\@(.*)}{$1$3\nImirror-Mark: $2}mr;
}

# Requests a file from the node under the next of its mirrors, without involving apt. Returns false if no mirror is
# left. Only a checksum makes mirrors equivalent.
sub request_from_next_mirror {
  my ($request) = @_;
  my ($others) = field($request, 'Imirror-Mark') =~ /\Aalso-(.*)/;
  return 0 if !$others || $request !~ /^Expected-SHA/m;
  my $uri = field($request, 'URI');
  my $search = $searches{$uri} //= {untried => [$uri, split /\n/, pack 'H*', $others]};
  my $untried = $search->{untried};
  @{$untried} = ((grep { !is_silent($_) } @{$untried}), grep { is_silent($_) && $_ eq $uri } @{$untried});
  while ($search->{current} = shift @{$untried}) {
    my ($node_url) = locate_on_node($search->{current}, $request);
    next if !$node_url || $pending{$node_url};
    debug("$uri: trying $search->{current} on $node_name") if $search->{current} ne $uri;
    request_from_node($node_url, $request);
    return 1;
  }
  return 0;
}

# Continues after a failure on the node. If no mirror is left, only the failure of apt's own URL counts.
sub try_next_mirror {
  my @failure = @_;
  my $request = $failure[1];
  my $search = $searches{field($request, 'URI')} // {};
  $search->{failure} = \@failure if !is_from_other_mirror($request);
  return request_from_next_mirror($request) || fall_back(@{$search->{failure} // \@failure});
}

# Returns whether the node was last asked for this file under another mirror than apt's.
sub is_from_other_mirror {
  my $uri = field(shift, 'URI');
  return (($searches{$uri} // {})->{current} // $uri) ne $uri;
}

sub server_of { return shift =~ s{\A\w+://[^/]*\K.*}{}r }

sub is_silent { return $is_silent_server{server_of(shift)} }

# Records that the node has timed out for a request's current mirror. The node responds in order, so each pending
# request for that mirror could cost the same timeout again. These searches therefore start over on a new connection.
sub avoid_silent_mirror {
  my ($request) = @_;
  my $url = ($searches{field($request, 'URI')} // {})->{current} or return;
  return if $is_silent_server{server_of($url)}++;
  my @running = grep { $_ && $_->{current} } map { $searches{field($_, 'URI')} } values %pending;
  return if @running < keys %pending || !grep { is_silent($_->{current}) } @running;
  unshift @{$_->{untried}}, $_->{current} for @running;
  stop_node_transport();
  return repeat_pending_requests();
}

# Returns the directories whose old copy apt may get after this request has failed: none while it has another mirror.
sub mirrors_of_old_copy {
  my ($request) = @_;
  my ($directories) = field($request, 'Imirror-Mark') =~ /\Alast-(.*)/;
  return split /\n/, pack 'H*', $directories if defined $directories;
  return is_from_mirror_list($request) ? () : directory_of(field($request, 'URI'));
}

sub is_from_mirror_list { return field(shift, 'Target-Repo-URI') =~ /\Amirror[+:]/ }
