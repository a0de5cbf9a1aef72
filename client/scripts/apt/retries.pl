
# --- Retries of top-level metadata. apt retries after a brief failure of its mirror, and an old copy must not prevent
# that. This program makes those retries itself, because apt from 2.3.7 hangs if it queues one source's indexes while
# another source on the same host waits for a retry. apt 3.0.3 and 3.1.3 have fixed that.
#
# If such an apt is retrying a source that has no old copy, the other sources therefore get their errors too, and their
# old copies only in apt's last round. Sources with a mirror list need a placeholder instead, because apt counts their
# retries across all mirrors, and can send them one at a time.

# An attempt that has taken this many seconds has outlasted apt's default delays, and is not repeated. Each repetition
# would wait for the same timeouts.
my $BRIEF_FAILURE_MAX = 7;

# The seconds by which apt's timer for a retry can lag behind this program's.
my $APT_TIMER_SLACK = 0.5;

# For each URL of top-level metadata: when its attempt began, and how often it has failed.
my (%attempt_times, %failure_counts);

# The number of transient errors that apt has received for each URL. It is counted only if a retry can make apt hang.
my %reported_counts;

# The retries that apt is expected to make, keyed by their URL. Each has the time when it is `due`, and `is_last`.
my %apt_retries;

my ($has_top_level_metadata_failed, $first_failure_time, $apt_version);

# Returns whether apt has at least this version, which is three numbers. An unknown version counts as the newest.
sub has_apt_version {
  my @wanted = @_;
  $apt_version //= run_probe(sub { exec '/usr/bin/apt-config', '--version' });
  my @actual = $apt_version =~ /\Aapt (\d+)[.](\d+)[.](\d+)/ or return 1;
  return ($actual[0] <=> $wanted[0] || $actual[1] <=> $wanted[1] || $actual[2] <=> $wanted[2]) >= 0;
}

sub numeric_setting {
  my ($name) = @_;
  return ($setting{$name} // q{}) =~ /\A(\d+)\z/ ? $1 : undef;
}

sub retries_max { return numeric_setting('acquire::retries') // (has_apt_version(2, 3, 2) ? 3 : 0) }

sub delays_retries {
  my $name = 'acquire::retries::delay';
  return has_apt_version(2, 3, 7) && (!length $setting{$name} || is_enabled($name));
}

sub can_apt_hang {
  my $has_fix = has_apt_version(3, 1, 3) || has_apt_version(3, 0, 3) && !has_apt_version(3, 1, 0);
  return retries_max() && delays_retries() && !$has_fix;
}

# Returns the seconds that apt waits before the retry with this number, which starts at 1.
sub delay_of_retry {
  my ($number) = @_;
  my ($delay, $limit) = (2**($number - 1), numeric_setting('acquire::retries::delay::maximum') // 30);
  return !delays_retries() ? 0 : $delay < $limit ? $delay : $limit;
}

# Returns the seconds since this machine has started. Perl's own clock has no fractions.
sub uptime { return read_file('/proc/uptime') =~ /\A([\d.]+)/ ? $1 : time }

# Returns whether apt retries after this error.
sub is_transient {
  my ($error) = @_;
  return field($error, 'Transient-Failure') eq 'true'
    || field($error, 'FailReason') =~ /\A(?:Timeout|ConnectionRefused|ConnectionTimedOut|(?:Tmp)?ResolveFailure)\z/;
}

sub record_attempt {
  my ($request) = @_;
  return if !is_top_level_metadata($request);
  my $uri = field($request, 'URI');
  delete $apt_retries{$uri};
  $attempt_times{$uri} = uptime();
  return;
}

# Returns whether an error is withheld from apt, because a retry or an old copy can still take its place.
sub postpone_error {
  my ($request, $error) = @_;
  my $uri = field($request, 'URI');
  return 0 if !is_top_level_metadata($request);
  $has_top_level_metadata_failed ||= field($error, 'FailReason') ne 'HttpError404';
  return 0 if delete $held_errors{$uri} || !may_have_old_copy($request);
  $postponed{$uri} = {request => $request, error => $error, due => scalar time_of_own_retry($request, $error)};
  return 1;
}

# Counts a failure, and returns when this program retries, or undef. The delays begin with the host's first failure,
# because apt can send its sources one at a time.
sub time_of_own_retry {
  my ($request, $error) = @_;
  my $uri = field($request, 'URI');
  my $count = ++$failure_counts{$uri};
  return if !is_transient($error) || uptime() - $attempt_times{$uri} >= $BRIEF_FAILURE_MAX || $count > retries_max();
  # In an outage, apt has already spent its retries on the first of several mirrors.
  my @mirrors = mirrors_of_old_copy($request);
  return if @mirrors > 1;
  my $time = $first_failure_time //= uptime();
  $time += delay_of_retry($_) for 1 .. $count;
  return $time;
}

# Records the retry that apt will make after it has received this error, if that retry could make apt hang.
sub expect_apt_retry {
  my ($request, $error) = @_;
  return if !is_top_level_metadata($request) || is_from_mirror_list($request);
  return if !is_transient($error) || !can_apt_hang();
  my $uri = field($request, 'URI');
  my $count = ++$reported_counts{$uri};
  return if $count > retries_max();
  my $due = uptime() + delay_of_retry($count) + $APT_TIMER_SLACK;
  $apt_retries{$uri} = {due => $due, is_last => $count == retries_max()};
  return;
}

# Continues each postponed request that need not wait any longer: with its error, a retry or the old copy.
sub resume_postponed_requests {
  for my $uri (sort keys %postponed) {
    my ($request, $error, $due) = @{$postponed{$uri}}{qw(request error due)};
    # apt does not start its retries while it waits for this request, so waiting for them would never end.
    my $must_fail = grep { !$_->{is_last} } values %apt_retries;
    next if !$must_fail && (defined $due ? uptime() < $due : can_old_copy_cause_hang());
    delete $postponed{$uri};
    if (defined $due && !$must_fail) {
      debug("$uri: retrying before its old copy is used");
      start_request($request);
      next;
    }
    $held_errors{$uri} = $error;
    reply($error) if $must_fail || !request_old_copy($request);
  }
  return;
}

# Returns whether apt could be waiting for a retry when it queues the indexes of an old copy. A request that is
# still running can cause such a retry too. A last retry does no harm once it is due, because apt starts it when the old
# copy arrives.
sub can_old_copy_cause_hang {
  return 0 if !can_apt_hang();
  return 1 if grep { uptime() < $_->{due} } values %apt_retries;
  my @running = grep { !$postponed{$_} && !$held_errors{$_} } keys %requests;
  return scalar grep { is_top_level_metadata($requests{$_}[0]) } @running;
}

# --- Placeholders. apt hangs only if a file joins a queue in which nothing is running. While a mirror list or one of its
# files may be waiting for a retry, an auxiliary request for an empty file therefore runs in the same queue. When that
# request ends, apt starts all files that are due. If apt makes no retry, the placeholder only delays this host briefly.

my $placeholder_count = 0;

# When the placeholder ends. The time of day is a fallback for containers in which /proc/uptime is constant.
my ($placeholder_end_uptime, $placeholder_end_time) = (0, 0);

# Makes apt queue a placeholder. This must precede the error, because apt accepts it only for an unfinished request.
sub request_placeholder {
  my ($request, $error) = @_;
  my $is_list = field($request, 'Filename') =~ m{/auxfiles/[^/]*\z};
  # A placeholder delays apt's switch to the next mirror. An index therefore gets one only after a Release file on this
  # host has failed, which is the usual cause of an old copy.
  my $is_metadata = field($request, 'Index-File') && is_from_mirror_list($request);
  return if !$is_list && !($is_metadata && $has_top_level_metadata_failed);
  return if !is_transient($error) || !can_apt_hang();
  my $uri = field($request, 'URI');
  my $count = ++$reported_counts{$uri};
  return if $count > retries_max();
  my $delay = delay_of_retry($count) + $APT_TIMER_SLACK;
  my $end = uptime() + $delay;
  ($placeholder_end_uptime, $placeholder_end_time) = ($end, time + $delay + 1) if $end >= $placeholder_end_uptime;
  # All retries share one placeholder, because every placeholder occupies a slot in apt's pipeline.
  return if grep { !$_->{has_ended} } values %placeholders;

  my $name = "imirror-placeholder-$$-" . ++$placeholder_count;
  $placeholders{$name} = {};
  my $url = server_of($uri) =~ s{//[^/]*@}{//}r . "/$name";
  return queue_message($apt,
    "351 Aux Request\nURI: $uri\nAux-URI: $url\nAux-ShortDesc: Retry\nAux-Description: Waiting for a retry\n");
}

# Returns whether apt's message concerns a placeholder. apt's first message starts the placeholder. The second one
# reports its end, and causes its file to be deleted.
sub handle_placeholder {
  my ($message) = @_;
  my $url = field($message, 'URI');
  # apt can respell the server in the URL, so only the name identifies a placeholder.
  my $name = $url =~ s{.*/}{}r;
  my $placeholder = $placeholders{$name} or return 0;
  if (defined $placeholder->{file}) {
    unlink delete($placeholders{$name})->{file};
  } else {
    @{$placeholder}{qw(url file)} = ($url, field($message, 'Filename'));
  }
  return 1;
}

sub end_placeholder_if_due {
  my ($placeholder) = grep { $_->{url} && !$_->{has_ended} } values %placeholders or return;
  return if uptime() < $placeholder_end_uptime && time < $placeholder_end_time;
  $placeholder->{has_ended} = 1;
  my ($url, $path) = @{$placeholder}{qw(url file)};
  if (open my $file, '>', $path) { close $file or debug("$path: $!") }
  return queue_message($apt, "201 URI Done\nURI: $url\nFilename: $path\n");
}
