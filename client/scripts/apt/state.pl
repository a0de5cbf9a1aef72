#!/usr/bin/perl -w
# Written by imirror; /usr/local/sbin/imirror-setup --undo deletes it.
# apt runs this program instead of its `http` or `https` transport, and sends it messages that each end in an empty
# line. The program relays the messages to two of apt's own transports: one for a node and one for upstream. Upstream is
# used for private URLs, for requests that fail on the node, and for everything if no node responds.
# apt also runs it around its `mirror` method, whose list of mirrors it translates.
# To see these decisions, run: apt-get -o Debug::Acquire::imirror=1 update
#
# apt starts this program for each server in every run. Loading a module takes about as long as compiling this whole
# file, so modules are loaded only where they are needed.
use strict;

my $HERE = '/usr/local/lib/imirror';
my $HOSTS_FILE = '/etc/hosts';
my $TRANSPORTS = '/usr/lib/apt/methods';

# The exit status that tells the launcher script that this program has already exchanged messages with apt. If this
# program fails with any other status, the launcher starts apt's own transport instead.
my $SESSION_ENDED = 42;

# A node that is used without a relay is probed again after this many seconds of silence.
my $SILENCE_TIMEOUT = 5;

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

# The fixed list of nodes, the HOST:PORT in the URLs for the node, and the node's own. The last two differ if the node is
# reached through a relay, and are undefined if no node responded.
my (@listed_nodes, $node, $node_name);

# apt's requests that the node has not finished yet, keyed by their URL on the node, and the time of the last message
# from the node's transport.
my (%pending, $last_node_message);

# The pending requests whose files the node's transport has begun to write.
my %has_started;

# apt's unfinished requests, keyed by their URL without a mark. Two sources can request one URL with different marks, so
# each value is a list, of which only the first is being handled.
my %requests;

# The failed requests whose error apt has not received, keyed by their URL. Each has the `uptime` and the `time` at which
# its function `resume` is due.
my %postponed;

# The URLs that have failed on the node, and that apt will request again.
my %has_failed_on_node;

# Whether the node's response to `choose_node` has shown that it has no login for this machine.
my $lacks_logins;

# Whether the relay has reported that the site is declared offline.
my $is_declared_offline;

# Whether a request for a private file has timed out on the node. Each further one would wait as long.
my $has_node_login_timed_out;

# The node's error responses for requests that are being retried upstream, keyed by the original URL.
my %node_errors;

# The directories whose Release file is not the node's current one. Their signature and indexes must have the same
# source, which is a URL on the node, or an empty string for upstream.
my %index_sources;
