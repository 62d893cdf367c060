//! Gives the tests' clients and commands access to nodes that have a cluster secret.

use std::path::Path;

use tenure_fleet::process::NodePlan;
use tenure_identity::{
    access::{Access, AccessRole},
    secret::Secrets,
};

/// Returns the cluster secret with which a node is started.
fn secret_of(plan: &NodePlan) -> Option<String> {
    let variable = |wanted: &str| plan.env.iter().rfind(|(name, _)| name == wanted).map(|(_, value)| value);
    let flag = plan.extra.iter().skip_while(|argument| *argument != "--secret-file").nth(1);
    let read = |file: &str| std::fs::read_to_string(plan.dir.as_deref().unwrap_or(Path::new("")).join(file)).ok();
    let settings = plan.dir.as_ref().and_then(|_| read("tenure.toml")).unwrap_or_default();
    let in_settings = settings.lines().find_map(|line| line.strip_prefix("secret-file = ")?.split('"').nth(1));
    match flag.or(variable("TENURE_SECRET_FILE")).map(String::as_str).or(in_settings) {
        Some(file) => read(file),
        None => variable("TENURE_SECRET").cloned(),
    }
}

/// Returns the variable that a `tenure` command has on the machine of a node with a secret.
pub(crate) fn secret_variable(plan: &NodePlan) -> Option<(&'static str, String)> {
    Some(("TENURE_SECRET", secret_of(plan)?))
}

/// Signs a token with full access, as the command line on a node does.
pub(crate) fn signed_with(secret: &str) -> Option<String> {
    Access::internal(AccessRole::Admin, "test").tokens(&Secrets::parse(secret).ok()?).ok()
}

/// Returns a token with full access to a node, if the node has a secret.
pub(crate) fn token_for(plan: &NodePlan) -> Option<String> {
    signed_with(&secret_of(plan)?)
}
