//! A simulated LAN. Each host is a network namespace whose `eth0` is connected to one bridge. Multicast works, and
//! links can be cut, throttled and restored. Requires root.
//!
//! A supervising shell process removes the LAN and kills all processes on its hosts when its standard input closes, so
//! nothing is left behind even if the test is killed.

use std::ffi::OsStr;
use std::fs::File;
use std::io::Read;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

/// The script of the process that keeps the LAN alive. It mounts a private `/run/netns`, reports that it is ready,
/// waits, and then kills the processes on all hosts.
const NAMESPACE_HOLDER_SCRIPT: &str = "
mkdir -p /run/netns
mount -t tmpfs tmpfs /run/netns
echo .
cat > /dev/null
for host in /run/netns/*; do
  for process in $(ip netns pids \"${host##*/}\"); do kill -KILL \"$process\" || true; done
done";

/// The script that creates the bridge and `$1` hosts, without IPv4 if `$2` is empty. Duplicate address detection is
/// disabled so that addresses are usable immediately.
const LAN_SETUP_SCRIPT: &str = "
no_dad() { ip netns exec \"$1\" sh -c 'echo 0 > /proc/sys/net/ipv6/conf/default/accept_dad'; }
echo 0 > /proc/sys/net/ipv6/conf/default/accept_dad
ip link set lo up
ip link add br0 type bridge stp_state 0 forward_delay 0 mcast_snooping 0
[ -z \"$2\" ] || ip addr add 10.77.0.254/24 dev br0
ip addr add fd77::fe/64 dev br0 nodad
ip link set br0 up
for i in $(seq 1 \"$1\"); do
  ip netns add \"h$i\"
  no_dad \"h$i\"
  ip link add \"p$i\" type veth peer name eth0 netns \"h$i\"
  ip link set \"p$i\" master br0 up
  ip -n \"h$i\" link set lo up
  ip -n \"h$i\" link set eth0 addrgenmode none
  [ -z \"$2\" ] || ip -n \"h$i\" addr add \"10.77.0.$i/24\" dev eth0
  ip -n \"h$i\" addr add \"fd77::$(printf %x \"$i\")/64\" dev eth0 nodad
  ip -n \"h$i\" addr add \"fe80::$(printf %x \"$i\")/64\" dev eth0 nodad
  ip -n \"h$i\" link set eth0 up
  [ -z \"$2\" ] || ip -n \"h$i\" route add default via 10.77.0.254
  ip -n \"h$i\" -6 route add default via fd77::fe
done
nft -f - <<'END'
table bridge lan {
  set cut { type ifname; }
  set apart { type ifname . ifname; }
  chain in { type filter hook prerouting priority 0; iifname @cut drop; }
  chain out { type filter hook postrouting priority 0; oifname @cut drop; }
  chain between { type filter hook forward priority 0; iifname . oifname @apart drop; }
}
END";

/// Runs a test on a thread in a new network namespace that has only loopback. Child processes inherit the namespace.
pub fn with_loopback_only(test: impl FnOnce() + Send + 'static) {
    let run_in_namespace = move || {
        #[expect(deprecated, reason = "deprecated for what it does to file descriptors, which are not touched here")]
        rustix::thread::unshare(rustix::thread::UnshareFlags::NEWNET).expect("network namespaces need root");
        assert!(Command::new("ip").args(["link", "set", "lo", "up"]).status().expect("iproute2").success());
        test();
    };
    if let Err(panic) = std::thread::spawn(run_in_namespace).join() {
        std::panic::resume_unwind(panic);
    }
}

/// A set of hosts on one bridge, indexed from 0.
pub struct Lan {
    holder: Child,
    hosts: Vec<Host>,
    uplink: Host,
}

/// A host in the LAN. Its sockets can outlive the LAN, but then cannot reach anything.
#[derive(Debug, Clone)]
pub struct Host {
    /// The path under which this process can open the host's network namespace.
    namespace: PathBuf,
    address: IpAddr,
}

impl Lan {
    /// Creates `host_count` hosts with the addresses `10.77.0.1`, `fd77::1`, `fe80::1` and so on.
    pub fn new(host_count: usize) -> Self {
        Self::create_hosts(host_count, true)
    }

    /// Creates `host_count` hosts without IPv4.
    pub fn ipv6_only(host_count: usize) -> Self {
        Self::create_hosts(host_count, false)
    }

    fn create_hosts(host_count: usize, ipv4: bool) -> Self {
        assert!((1..=200).contains(&host_count));
        let mut holder = Command::new("unshare")
            .args(["--net", "--mount", "--propagation", "private", "sh", "-ec", NAMESPACE_HOLDER_SCRIPT])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("unshare is installed");
        holder.stdout.as_mut().unwrap().read_exact(&mut [0]).expect("a network namespace can be made");
        let process = PathBuf::from(format!("/proc/{}", holder.id()));
        let address = |number: u8| {
            if ipv4 {
                IpAddr::from(Ipv4Addr::new(10, 77, 0, number))
            } else {
                IpAddr::from(Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, number.into()))
            }
        };
        let host = |number: usize| Host {
            namespace: process.join(format!("root/run/netns/h{number}")),
            address: address(u8::try_from(number).unwrap()),
        };
        let uplink = Host { namespace: process.join("ns/net"), address: address(254) };
        let lan = Self { hosts: (1..=host_count).map(host).collect(), uplink, holder };
        lan.shell(LAN_SETUP_SCRIPT, &[&host_count.to_string(), if ipv4 { "4" } else { "" }]);
        lan
    }

    pub fn host(&self, index: usize) -> &Host {
        &self.hosts[index]
    }

    pub fn hosts(&self) -> &[Host] {
        &self.hosts
    }

    /// Returns the host that stands for the internet. It is on the bridge itself, so partitions between hosts do not
    /// affect it.
    pub fn internet_host(&self) -> &Host {
        &self.uplink
    }

    /// Returns a command that runs on host `index`.
    pub fn command_on_host(&self, index: usize, program: impl AsRef<OsStr>) -> Command {
        self.hosts[index].command(program)
    }

    /// Limits the link of host `index` in both directions. `rate` uses `tc` syntax, such as `10mbit`.
    pub fn limit_host_bandwidth(&self, index: usize, rate: &str) {
        self.limit_host_bandwidth_with_queue(index, rate, "200ms");
    }

    /// Like [`Self::limit_host_bandwidth`], with a queue that delays packets by up to `queue`, such as `50ms`.
    pub fn limit_host_bandwidth_with_queue(&self, index: usize, rate: &str, queue: &str) {
        let line = "tc qdisc replace dev \"p$1\" root tbf rate \"$2\" burst 64kb latency \"$3\"
            tc -n \"h$1\" qdisc replace dev eth0 root tbf rate \"$2\" burst 64kb latency \"$3\"";
        self.shell(line, &[&host_number(index), rate, queue]);
    }

    /// Undoes [`Self::limit_host_bandwidth`].
    pub fn remove_host_bandwidth_limit(&self, index: usize) {
        self.shell("tc qdisc del dev \"p$1\" root; tc -n \"h$1\" qdisc del dev eth0 root", &[&host_number(index)]);
    }

    /// Silently drops all packets to and from host `index`.
    pub fn disconnect_host(&self, index: usize) {
        self.shell("nft add element bridge lan cut \"{ p$1 }\"", &[&host_number(index)]);
    }

    /// Lets packets to and from the disconnected host `index` pass again.
    pub fn reconnect_host(&self, index: usize) {
        self.shell("nft delete element bridge lan cut \"{ p$1 }\"", &[&host_number(index)]);
    }

    /// Drops all packets between the hosts in `group_a` and the hosts in `group_b`.
    pub fn partition(&self, group_a: &[usize], group_b: &[usize]) {
        let pairs = group_a.iter().flat_map(|a| group_b.iter().map(move |b| (host_number(*a), host_number(*b))));
        let elements: Vec<_> = pairs.map(|(a, b)| format!("p{a} . p{b}, p{b} . p{a}")).collect();
        self.shell("nft add element bridge lan apart \"{ $1 }\"", &[&elements.join(", ")]);
    }

    /// Removes all network partitions, so that the separated hosts can reach each other again.
    pub fn remove_partitions(&self) {
        self.shell("nft flush set bridge lan apart", &[]);
    }

    /// Returns the number of bytes that host `index` has sent, including packet headers.
    pub fn bytes_sent_by(&self, index: usize) -> u64 {
        let stats = self.shell("ip -json -stats link show dev \"p$1\"", &[&host_number(index)]);
        let stats: serde_json::Value = serde_json::from_str(&stats).unwrap();
        stats[0]["stats64"]["rx"]["bytes"].as_u64().unwrap()
    }

    /// Runs a shell script in the bridge's namespace and returns its output. There, the first host is `h1` and its
    /// bridge port is `p1`, and so on.
    pub fn shell(&self, script: &str, arguments: &[&str]) -> String {
        let mut command = Command::new("nsenter");
        command.args(["--net", "--mount", "--target", &self.holder.id().to_string(), "--", "sh", "-ec", script, "sh"]);
        let output = command.args(arguments).output().unwrap();
        assert!(output.status.success(), "{script} {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }
}

/// Converts a host index into the number in its namespace and interface names, which start at 1.
fn host_number(index: usize) -> String {
    (index + 1).to_string()
}

impl Drop for Lan {
    fn drop(&mut self) {
        drop(self.holder.stdin.take());
        let _ = self.holder.wait();
    }
}

impl Host {
    /// Returns the host's address, which is IPv4 if the LAN has IPv4.
    pub fn address(&self) -> IpAddr {
        self.address
    }

    /// Returns the path of the host's network namespace.
    pub(crate) fn namespace(&self) -> &Path {
        &self.namespace
    }

    /// Returns a command that runs on this host.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new("nsenter");
        let mut option = std::ffi::OsString::from("--net=");
        option.push(&self.namespace);
        command.arg(option).arg("--").arg(program);
        command
    }

    /// Runs `action` on a thread in this host's network namespace. Sockets created there stay in that namespace,
    /// whichever thread uses them later.
    pub fn run_in_network_namespace<T: Send>(&self, action: impl FnOnce() -> T + Send) -> T {
        let on_host = || {
            let namespace = File::open(&self.namespace).unwrap();
            move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
            action()
        };
        let result = std::thread::scope(|scope| scope.spawn(on_host).join());
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// Listens on an ephemeral port at this host's address.
    pub fn listen(&self) -> TcpListener {
        self.run_in_network_namespace(|| TcpListener::bind((self.address, 0)).unwrap())
    }

    /// Opens a TCP connection from this simulated host to `address`.
    pub fn connect(&self, address: SocketAddr) -> std::io::Result<TcpStream> {
        self.run_in_network_namespace(|| TcpStream::connect_timeout(&address, Duration::from_secs(30)))
    }
}
