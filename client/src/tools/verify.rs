//! Tests a tool after its settings have changed: the tool checks its own configuration, and a test request is sent
//! through the local proxy. That request tests the route and the node's permissions, and downloads no package.

use anyhow::{Context, Result, ensure};

use super::exclusions::EXCLUDED_REASON;
use super::host::RunningProxy;
use super::machine::Machine;
use super::report::{BypassReason, ReportLineKind, SetupReport};
use super::tool::{TestRequest, Tool, ToolSetupPlan};
use super::units;
use crate::PROXY_ADDRESS;
use crate::hosts_file::{HOSTS_FILE_PATH, addresses_in_hosts_file};

pub(super) struct ProxyUnderTest<'a> {
    machine: &'a Machine<'a>,
    proxy: RunningProxy,
    may_restart_service: bool,
}

impl<'a> ProxyUnderTest<'a> {
    /// Checks and returns the local proxy that systemd starts on demand.
    pub(super) fn connect_to_systemd_service(machine: &'a Machine<'a>) -> Result<Self> {
        check_local_proxy_responds(machine, PROXY_ADDRESS)
            .context("the local proxy does not work (see `sudo journalctl -u 'imirror-proxy.*'`)")?;
        let proxy = RunningProxy { address: PROXY_ADDRESS.to_owned(), _guard: None };
        Ok(Self { machine, proxy, may_restart_service: false })
    }

    /// Allows a restart of the service if it cannot reach a node although a newly started proxy can. A service that was
    /// already running may still use the old address of a node.
    pub(super) fn allow_service_restart(self) -> Self {
        Self { may_restart_service: true, ..self }
    }

    /// Starts a proxy on a free port, for a machine on which systemd cannot start services. Fails if another program
    /// listens on the proxy's usual port, because the tools would trust that program.
    pub(super) fn start_temporary(machine: &'a Machine<'a>) -> Result<Self> {
        // The port may also be held by imirror's local proxy, because a chroot shares its network with the host.
        let is_port_usable =
            !machine.host.is_listening(PROXY_ADDRESS) || check_local_proxy_responds(machine, PROXY_ADDRESS).is_ok();
        ensure!(is_port_usable, "another program listens on {PROXY_ADDRESS}, which the local proxy needs");
        let proxy = machine.host.start_temporary_proxy().context("cannot start the local proxy")?;
        check_local_proxy_responds(machine, &proxy.address).context("the local proxy does not work")?;
        Ok(Self { machine, proxy, may_restart_service: false })
    }

    /// Fails if the tool rejects its new configuration, or if the local proxy cannot serve the test requests in `plan`.
    /// A node that is down is not a failure, because the proxy then uses upstream. A node that only the proxy's service
    /// cannot reach is one.
    pub(super) fn test_tool_setup(
        &self,
        tool: &dyn Tool,
        plan: &ToolSetupPlan,
        report: &mut SetupReport,
    ) -> Result<()> {
        tool.validate(self.machine).context("the tool did not pass its own check of its configuration")?;
        if let Some(line) = &tool.uncached_use(self.machine) {
            report.add(tool.name(), ReportLineKind::Skipped, line);
        }
        let get = |path: &str| {
            let url = format!("http://{}{path}", self.proxy.address);
            self.machine.host.get(&url).with_context(|| format!("the local proxy does not respond to {path}"))
        };
        for request in &plan.test_requests {
            let Some(request) = self.without_redirected_hosts(tool, request, report)? else { continue };
            let Some(request) = self.without_forbidden_hosts(tool, request, report)? else { continue };
            let Some(request) = self.without_unreachable_registries(tool, request, report)? else { continue };
            let response = get(&request.path)?;
            let check_path = format!("/-/check{}", request.path);
            let mut check = get(&check_path)?;
            if check.status != 200 && self.succeeds_outside_service(&request.path) {
                if self.may_restart_service {
                    units::stop_proxy_service(self.machine)?;
                    check = get(&check_path)?;
                }
                ensure!(
                    check.status == 200,
                    "the setup reaches a node, but imirror-proxy.service does not ({}). Check whether SELinux or a \
                     firewall blocks the service: see `sudo journalctl -u imirror-proxy` and `sudo ausearch -m avc`",
                    check.failure_reason()
                );
            }
            let is_cached = check.status == 200;
            let reason = check.failure_reason();
            ensure!(
                response.status < 500,
                "the local proxy cannot fetch {}: {}",
                request.path,
                response.failure_reason()
            );
            if is_cached {
                report.add(tool.name(), ReportLineKind::Cached, request.name());
            } else {
                report.add_bypass(tool.name(), BypassReason::Upstream, format!("{}: {reason}", request.name()));
            }
        }
        Ok(())
    }

    /// Reports the sources that bypass the cache because of an entry in `/etc/hosts`, and returns the request for the
    /// others, if there are any.
    fn without_redirected_hosts(
        &self,
        tool: &dyn Tool,
        request: &TestRequest,
        report: &mut SetupReport,
    ) -> Result<Option<TestRequest>> {
        let hosts_file = self.machine.host_path_no_follow(HOSTS_FILE_PATH)?;
        let mut sources = Vec::new();
        for (name, host) in &request.sources {
            if !addresses_in_hosts_file(&hosts_file, host).is_empty() {
                let check = self.machine.host.get(&format!("http://{}/-/check/hosts/{host}", self.proxy.address))?;
                // The other checks deal with a node that the local proxy does not reach.
                if let Some(reason) = check.error.filter(|reason| reason.starts_with(HOSTS_FILE_PATH)) {
                    report.add_bypass(tool.name(), BypassReason::Hosts, format!("{}{name}: {reason}", request.prefix));
                    continue;
                }
            }
            sources.push((name.clone(), host.clone()));
        }
        Ok((!sources.is_empty()).then(|| TestRequest { sources, ..request.clone() }))
    }

    /// Reports the sources whose hosts are excluded on this machine or refused by the node, and returns the request for
    /// the others, if there are any.
    fn without_forbidden_hosts(
        &self,
        tool: &dyn Tool,
        mut request: TestRequest,
        report: &mut SetupReport,
    ) -> Result<Option<TestRequest>> {
        if let Some(name) = request.remove_hosts(|host| self.machine.exclusions.covers("", host)) {
            report.add(tool.name(), ReportLineKind::Skipped, format!("{name}: {EXCLUDED_REASON}"));
        }

        // A host that appears in `request.path` needs no separate test, because that request fails if it is refused.
        let hosts = request.sources.iter().map(|(_, host)| host.as_str());
        let is_in_path = |host: &str| ['/', ':'].iter().any(|end| request.path.contains(&format!("/{host}{end}")));
        let untested = Vec::from_iter(hosts.filter(|host| !is_in_path(host))).join(",");
        if !untested.is_empty() {
            let check = self.machine.host.get(&format!("http://{}/-/check/refused/{untested}", self.proxy.address))?;
            let refused: Vec<&str> = check.body.lines().collect();
            if let Some(name) = request.remove_hosts(|host| refused.contains(&host)) {
                let line = format!(
                    "{name}: the node refuses requests for {}. Add the hosts that you need to `[upstream] hosts` on \
                     the nodes, and exclude the others with `imirror-setup --exclude`",
                    refused.join(", ")
                );
                report.add_bypass(tool.name(), BypassReason::Refused, line);
            }
        }
        Ok((!request.sources.is_empty()).then_some(request))
    }

    /// Reports the registries from which no image can be pulled, because tags are resolved at the registry itself.
    /// Returns the request for the other sources, if there are any.
    fn without_unreachable_registries(
        &self,
        tool: &dyn Tool,
        mut request: TestRequest,
        report: &mut SetupReport,
    ) -> Result<Option<TestRequest>> {
        if request.path != "/v2/" {
            return Ok(Some(request));
        }
        let hosts = Vec::from_iter(request.sources.iter().map(|(_, host)| host.as_str())).join(",");
        let check = self.machine.host.get(&format!("http://{}/-/check/registries/{hosts}", self.proxy.address))?;
        let (registries, hosts): (Vec<_>, Vec<_>) = check.body.lines().filter_map(|line| line.split_once(' ')).unzip();
        if let Some(name) = request.remove_hosts(|host| registries.contains(&host)) {
            let line = format!(
                "{name}: this machine cannot reach {}, and the node refuses a tunnel. Add the hosts that you need to \
                 `[clients] connect_hosts` on the nodes",
                hosts.join(", ")
            );
            report.add_bypass(tool.name(), BypassReason::Refused, line);
        }
        Ok((!request.sources.is_empty()).then_some(request))
    }

    /// Returns whether the proxy under test is systemd's service, and a proxy in this process gets `path` from a node.
    fn succeeds_outside_service(&self, path: &str) -> bool {
        let host = self.machine.host;
        let check = |proxy: RunningProxy| host.get(&format!("http://{}/-/check{path}", proxy.address));
        self.proxy.address == PROXY_ADDRESS
            && host.start_temporary_proxy().and_then(check).is_ok_and(|response| response.status == 200)
    }
}

fn check_local_proxy_responds(machine: &Machine, address: &str) -> Result<()> {
    let response = machine.host.get(&format!("http://{address}/-/health"))?;
    ensure!(response.body.starts_with("imirror local proxy"), "another program listens on {address}");
    Ok(())
}
