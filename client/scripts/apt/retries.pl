
# --- Retries. apt from 2.3.7 can hang if a file joins a queue in which all others wait for a retry, which an old copy
# makes likely. apt 3.0.3 and 3.1.3 have fixed that. 0-imirror.conf therefore turns apt's delays off, and this program
# holds each transient error back for as long as apt would have waited.
#
# If the node has an old copy of top-level metadata, this program makes the retries too, and the copy follows the last.

# The spelling of "false" in 0-imirror.conf. Any other value of Acquire::Retries::Delay is the administrator's.
my $TRANSPORT_DELAYS = 'without';

# An attempt that has taken this many seconds has outlasted apt's default delays, and is not repeated. Each repetition
# would wait for the same timeouts.
# After such an attempt, or with several mirrors, apt can get an old copy despite a brief failure.
my $BRIEF_FAILURE_MAX = 7;

# When the attempt for each URL of top-level metadata began, and how often each URL has had a transient error.
my (%attempt_times, %failure_counts);

# When this host's present series of transient errors began, and when the last of their retries is due.
my ($first_failure_time, $last_retry_time);

my $apt_version;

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

sub is_delay_left_to_transport { return ($setting{'acquire::retries::delay'} // q{}) eq $TRANSPORT_DELAYS }

sub delays_retries {
  my $name = 'acquire::retries::delay';
  return has_apt_version(2, 3, 7) && (!length $setting{$name} || is_enabled($name) || is_delay_left_to_transport());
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
  $attempt_times{field($request, 'URI')} = uptime() if is_top_level_metadata($request);
  return;
}

# Gives a later failure its full delays again. The files of an old copy do not show that the host works.
sub record_download {
  undef $first_failure_time if !grep { $_ } values %index_sources;
  return;
}

# Counts a failure, and returns the seconds until its retry, or undef if there is none. A request that waits occupies a
# place in apt's pipeline, so all requests share the delays that begin with the host's first failure. They ignore
# `Retry-After`.
sub seconds_until_retry {
  my ($uri, $error) = @_;
  return if !is_transient($error);
  my $count = ++$failure_counts{$uri};
  return if $count > retries_max();

  my $now = uptime();
  my $earlier_delays = 0;
  $earlier_delays += delay_of_retry($_) for 1 .. $count - 1;
  # An error long after the last retry begins a new series.
  $first_failure_time = $now - $earlier_delays if !defined $first_failure_time || $now > $last_retry_time + 1;
  my $seconds = $first_failure_time + $earlier_delays + delay_of_retry($count) - $now;
  $seconds = delay_of_retry($count) if $seconds > delay_of_retry($count);
  my $due = $now + ($seconds > 0 ? $seconds : 0);
  $last_retry_time = $due if $due > ($last_retry_time // 0);
  return $seconds;
}

# Returns whether an error is withheld from apt: until its retry is due, or because an old copy can take its place.
sub postpone_error {
  my ($request, $error) = @_;
  my $uri = field($request, 'URI');
  return 0 if delete $held_errors{$uri};
  my $seconds = seconds_until_retry($uri, $error);

  if (!is_top_level_metadata($request) || !accepts_old_copies() || !may_have_old_copy($request)) {
    return 0 if !defined $seconds || !is_delay_left_to_transport();
    return postpone($uri, $seconds, sub { send_reply($error) });
  }
  # In an outage, apt has already spent its retries on the first of several mirrors.
  my @mirrors = mirrors_of_old_copy($request);
  if (defined $seconds && @mirrors == 1 && uptime() - $attempt_times{$uri} < $BRIEF_FAILURE_MAX) {
    debug("$uri: retrying before its old copy is used");
    return postpone($uri, $seconds, sub { start_request($request) });
  }
  $held_errors{$uri} = $error;
  return postpone($uri, 0, sub { request_old_copy($request) or reply($error) });
}

# Schedules the next step of a request. The time of day is a fallback for containers in which /proc/uptime is constant.
sub postpone {
  my ($uri, $seconds, $resume) = @_;
  return $postponed{$uri} = {uptime => uptime() + $seconds, time => time + $seconds + 1, resume => $resume};
}

sub resume_postponed_requests {
  return if !%postponed;
  my $now = uptime();
  for my $uri (sort keys %postponed) {
    delete($postponed{$uri})->{resume}->() if $now >= $postponed{$uri}{uptime} || time >= $postponed{$uri}{time};
  }
  return;
}
