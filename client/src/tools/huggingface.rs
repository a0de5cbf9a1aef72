//! Sets up the Hugging Face client. Its server URL, `HF_ENDPOINT`, must not have a path, so the local proxy listens on
//! a separate port for this client.

use anyhow::Result;
use imirror_common::digest::Algorithm;

use super::environment::{check_login_does_not_set, check_login_proxy_variables};
use super::installations::find_installations;
use super::machine::Machine;
use super::tool::{Tool, ToolSetupPlan};
use crate::proxy::HUGGINGFACE_HUB_HOST;

pub(super) const ENDPOINT_ADDRESS: &str = "127.0.0.1:3144";

pub(super) struct HuggingFace;

impl Tool for HuggingFace {
    fn name(&self) -> &'static str {
        "huggingface"
    }

    /// Always returns true, because most users install the Hugging Face client in a virtual environment.
    fn is_installed(&self, _machine: &Machine) -> bool {
        true
    }

    fn opt_in_drawback(&self) -> Option<&'static str> {
        Some(
            "The Hugging Face client has no fallback to upstream, so it fails if the local proxy breaks. Users who set \
             http_proxy must add 127.0.0.1 to no_proxy, or that proxy receives their token. A few commands, such as \
             `hf datasets parquet`, need `env -u HF_ENDPOINT`.",
        )
    }

    fn should_suggest_opt_in(&self, machine: &Machine) -> bool {
        !find_installations(machine, "hf").is_empty()
    }

    fn plan(&self, machine: &Machine) -> Result<ToolSetupPlan> {
        check_login_proxy_variables(machine)?;
        check_login_does_not_set(machine, |name| name == "HF_ENDPOINT")?;
        let profile = format!("export HF_ENDPOINT=\"${{HF_ENDPOINT:-http://{ENDPOINT_ADDRESS}}}\"\n");
        let mut plan = ToolSetupPlan::default();
        plan.add_proxy_dependent_file("huggingface.sh", &profile);
        plan.add_by_digest_test_request(
            "public models and datasets".to_owned(),
            Algorithm::Sha256,
            HUGGINGFACE_HUB_HOST,
        );
        plan.notes.push("Hugging Face clients will use the cache after your next login.".to_owned());
        Ok(plan)
    }

    fn extra_listen_address(&self) -> Option<&'static str> {
        Some(ENDPOINT_ADDRESS)
    }
}
