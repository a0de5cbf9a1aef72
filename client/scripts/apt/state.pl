#!/usr/bin/perl -w
# Written by imirror; /usr/local/sbin/imirror-setup --undo deletes it.
# apt runs this program instead of its `http` or `https` transport, and sends it messages that each end in an empty
# line. The program relays the messages to two of apt's own transports: one for a node and one for upstream. Upstream is
# used for private URLs, for requests that fail on the node, and for everything if no node responds.
# To see these decisions, run: apt-get -o Debug::Acquire::imirror=1 update
#
# apt starts this program at least twice in every run. Loading a module takes longer than compiling this whole file, so
# modules are loaded only where they are needed.
use strict;

my $HERE = '/usr/local/lib/imirror';
my $HOSTS_FILE = '/etc/hosts';
my $TRANSPORTS = '/usr/lib/apt/methods';

# The exit status that tells the launcher script that this program has already exchanged messages with apt. If this
# program fails with any other status, the launcher starts apt's own transport instead.
my $SESSION_ENDED = 42;

# A node that sends nothing for this many seconds is probed again.
my $SILENCE_TIMEOUT = 5;

# How often that has happened.
my $silent_periods = 0;

# apt's timeout in seconds for a node, unless the administrator has set one. A node waits 30 seconds for upstream, as
# apt does. If apt gave up at the same moment, it would repeat the request and wait twice.
my $NODE_TIMEOUT = 40;

# The number of requests that apt passes to a transport at once: $QUEUE as set in 0-imirror.conf, and $DEFAULT_QUEUE
# without that file.
my ($QUEUE, $DEFAULT_QUEUE) = (32, 10);

# The URL scheme that apt has started this program for, and apt's process ID.
my ($apt_scheme, $apt_pid) = @ARGV;

# The processes ("peers") that exchange messages with this program. Each is a hash with the handles `from` and `to` and
# the buffers `input` and `output`. The upstream transport is started when it is first needed.
my ($apt, $node_transport, $upstream_transport);

# apt's configuration, as the raw message and as a hash keyed by lower-case name.
my ($configuration, %setting);

# The URL of apt's first request, which names the server that this transport is responsible for.
my $first_uri;

# The fixed list of nodes, and the chosen node as HOST:PORT, which is undefined if no node responded.
my (@listed_nodes, $node);

# How often a node that stops may still be replaced. The limit protects against a node that crashes after each start.
my $node_changes_left = 2;

# apt's requests that the node has not finished yet, keyed by their URL on the node, and the time of the last message
# from the node's transport.
my (%pending, $last_node_message);

# The pending requests whose files the node's transport has begun to write.
my %has_started;

# The URLs whose server neither the node nor this machine has reached in time.
my %has_timed_out;

# The node's error responses for requests that are being retried upstream, keyed by the original URL.
my %node_errors;

# The node's responses that are held back while upstream is tried, keyed by the original URL, and the time by which
# upstream must respond. These requests have a transport of their own, which is stopped at that time.
my (%held_responses, $trial_deadline, $trial_transport);
