
# --- Processes and messages

sub new_peer {
  my ($from, $to, $pid) = @_;
  return {from => $from, to => $to, pid => $pid, input => q{}, output => q{}};
}

# Starts one of apt's own transports, with pipes to its standard input and output.
sub start_transport {
  my ($name) = @_;
  pipe(my $from, my $child_output) && pipe(my $child_input, my $to) or die "cannot create a pipe: $!\n";
  my $pid = fork // die "cannot start $TRANSPORTS/$name: $!\n";
  return new_peer($from, $to, $pid) if $pid;
  local $SIG{PIPE} = 'DEFAULT';
  open(STDIN, '<&', $child_input) && open(STDOUT, '>&', $child_output) && exec "$TRANSPORTS/$name";
  exit 100;
}

# Stops a child transport. After `drop_privileges`, this process cannot signal a child that still runs as root, but that
# child exits when its input pipe is closed.
sub stop_transport {
  my ($peer) = @_;
  kill INT => $peer->{pid};
  close $peer->{to};
  waitpid $peer->{pid}, 0;
  return;
}

sub end_session {
  stop_transport($_) for grep { defined } $node_transport, $upstream_transport;
  exit $SESSION_ENDED;
}

# Switches to apt's sandbox user as apt's own transports do: permanently, and without supplementary groups. Setting the
# real ID after the effective one also replaces the saved ID.
sub drop_privileges {
  my $user = $setting{'apt::sandbox::user'} or return;
  return if $> != 0;
  my ($uid, $gid) = (getpwnam $user)[2, 3];
  return if !$uid;
  $) = "$gid $gid";
  $( = $gid;
  $> = $uid;
  $< = $uid;
  # This attempt to become root again must fail.
  $> = 0;
  die "cannot switch to user $user\n" if $> != $uid || $< != $uid || (split q{ }, $))[0] != $gid;
  return;
}

# Each download causes three messages between apt and a transport, however small the file. While many requests to the
# node are pending, messages are collected for this many seconds, so that this program and apt wake up once for several
# files.
my $BATCH_DELAY = 0.002;

# Sends all queued messages, waits for input, and returns the peers (apt and the child transports) that have sent data.
sub flush_and_wait {
  my @peers = grep { defined } $apt, $node_transport, $upstream_transport;
  my $readable = q{};
  for my $peer (@peers) {
    flush_messages($peer) if length $peer->{output};
    vec($readable, fileno $peer->{from}, 1) = 1;
  }
  select undef, undef, undef, $BATCH_DELAY if keys %pending > $QUEUE * 3 / 4;    ## no critic (SleepViaSelect)
  return if select($readable, undef, undef, %postponed ? 0.1 : %pending ? 1 : undef) <= 0;
  return grep { vec $readable, fileno $_->{from}, 1 } @peers;
}

# Appends the data from apt or a child transport to that peer's input buffer. Returns false at end of file.
sub read_input {
  my ($peer) = @_;
  return sysread $peer->{from}, $peer->{input}, 65_536, length $peer->{input};
}

# Returns the next complete message in the peer's buffer, or undef.
sub take_message {
  my ($peer) = @_;
  my $end = index $peer->{input}, "\n\n";
  return if $end < 0;
  my $message = substr $peer->{input}, 0, $end + 2, q{};
  chop $message;
  $message =~ s/\A\n+//;
  return length $message ? $message : take_message($peer);
}

# Waits for the peer's next message. Returns undef if the peer has exited.
sub receive_message {
  my ($peer) = @_;
  my $message;
  until (defined($message = take_message($peer))) { read_input($peer) or return }
  return $message;
}

# Queues a message for apt or a child transport. Messages are written in batches, which saves system calls and context
# switches.
sub queue_message {
  my ($peer, $message) = @_;
  $peer->{output} .= "$message\n";
  return;
}

sub flush_messages {
  my ($peer) = @_;
  while (length $peer->{output}) {
    my $written = syswrite $peer->{to}, $peer->{output} or last;
    substr $peer->{output}, 0, $written, q{};
  }
  return;
}

# Returns the value of a header in a message, or an empty string.
sub field {
  my ($message, $name) = @_;
  my $start = index $message, "\n$name: ";
  return q{} if $start < 0;
  $start += length($name) + 3;
  return substr $message, $start, index($message, "\n", $start) - $start;
}

sub with_uri {
  my ($message, $uri) = @_;
  return $message =~ s/^URI:.*/URI: $uri/mr;
}

my $is_debugging;

sub debug {
  my ($text) = @_;
  print {*STDERR} "imirror: $text\n" if $is_debugging //= is_enabled('Debug::Acquire::imirror');
  return;
}

# Returns the content of a file, or an empty string if it cannot be read.
sub read_file {
  my ($path) = @_;
  open my $file, '<', $path or return q{};
  local $/ = undef;
  my $text = <$file>;
  close $file or return q{};
  return $text // q{};
}
