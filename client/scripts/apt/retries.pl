
# --- Retries of top-level metadata. An old copy may follow only after the retries with which apt outlasts a brief
# failure. This program makes those retries itself, because apt from 2.3.7 to 3.1.2 hangs if it queues one source's
# indexes while another source on the same host waits for a retry. If apt is already retrying a source that has no old
# copy, the other sources therefore get their errors too, and their old copies only in apt's last round.

# An attempt that has taken this many seconds has outlasted apt's default delays, and is not repeated. Each repetition
# would wait for the same timeouts.
my $BRIEF_FAILURE_MAX = 7;

# The seconds by which apt's timer for a retry can lag behind this program's.
my $APT_TIMER_SLACK = 0.5;

# For each URL of top-level metadata: when its attempt began, how often it has failed, and how often apt has seen that.
my (%attempt_times, %failure_counts, %reported_counts);

# The retries that apt has scheduled, keyed by their URL. Each has the time when it is `due`, and whether it `is_last`.
my %apt_retries;

my $apt_version;

# Returns whether apt has at least this version, which is three numbers.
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

sub can_apt_hang { return retries_max() && delays_retries() && !has_apt_version(3, 1, 3) }

# Returns the time of the retry that follows the failure with this number, which starts at 1.
sub time_of_retry {
  my ($number) = @_;
  my ($delay, $limit) = (2**($number - 1), numeric_setting('acquire::retries::delay::maximum') // 30);
  return uptime() + (!delays_retries() ? 0 : $delay < $limit ? $delay : $limit);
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
  return 0 if !is_top_level_metadata($request);
  my $uri = field($request, 'URI');
  if (!delete $held_errors{$uri} && may_have_old_copy($request)) {
    my $count = ++$failure_counts{$uri};
    my $is_brief = is_transient($error) && uptime() - $attempt_times{$uri} < $BRIEF_FAILURE_MAX;
    my $due = $is_brief && $count <= retries_max() ? time_of_retry($count) : undef;
    $postponed{$uri} = {request => $request, error => $error, due => $due};
    return 1;
  }
  return 0 if !is_transient($error) || !can_apt_hang();
  my $count = ++$reported_counts{$uri};
  return 0 if $count > retries_max();
  $apt_retries{$uri} = {due => time_of_retry($count) + $APT_TIMER_SLACK, is_last => $count == retries_max()};
  return 0;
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

# Returns whether apt could be waiting for a retry when it queues the indexes of an old copy. A last retry does no harm
# once it is due, because apt starts it when the old copy arrives.
sub can_old_copy_cause_hang {
  return 0 if !can_apt_hang();
  return 1 if grep { uptime() < $_->{due} } values %apt_retries;
  my @running = grep { !$postponed{$_} && !$held_errors{$_} } keys %requests;
  return scalar grep { is_top_level_metadata($requests{$_}[0]) } @running;
}
