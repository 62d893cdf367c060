//! Checks the files in `deploy/` with each platform's own tool. No container engine, cluster or AWS account is used.

use std::path::PathBuf;

use crate::{
    conda, debian,
    steps::{self, Failed, program_dir, run_with},
};

/// The environment variable that points to the directory containing the tools. The tests read it too.
pub(crate) const VARIABLE: &str = "TENURE_DEPLOY_TOOLS";
/// The tools that are installed from conda-forge and PyPI.
const PROGRAMS: [&str; 3] = ["docker-compose", "helm", "cfn-lint"];
const PACKAGES: [&str; 4] = ["docker-compose=5", "kubernetes-helm=4", "python=3.15", "pip"];
/// The cfn-lint version to install from AWS's own package on PyPI. The conda-forge builds 1.46 and 1.47 are broken:
/// their launcher imports a module that does not exist.
const CFN_LINT: &str = "cfn-lint>=1.40,<2";
/// The Debian packages that may contain promtool: the first in Debian 13 and later, and the second in Debian 12.
/// conda-forge's `prometheus` package does not include promtool.
const PROMTOOL_PACKAGES: [&str; 2] = ["promtool", "prometheus"];

const CHART: &str = "deploy/helm/tenure";
/// Sets of Helm values that together render every branch of the chart's templates at least once.
const CHART_VALUES: [&str; 4] = [
    "replicas=3",
    "secret.value=0123456789abcdef0123456789abcdef,replicas=5,persistence.storageClass=fast,serviceAccountName=feeds",
    "secret.existing=mine,store=dynamodb://tenure,extraEnv[0].name=A,extraEnv[0].value=a,\
     extraEnvFrom[0].secretRef.name=a,extraVolumes[0].name=a,extraVolumes[0].secret.secretName=a,\
     extraVolumeMounts[0].name=a,extraVolumeMounts[0].mountPath=/a,imagePullSecrets[0].name=a,\
     nodeSelector.pool=a,tolerations[0].operator=Exists",
    "role=server,workers.replicas=2,workers.nodeSelector.pool=b,settings=capacity = 9,podAnnotations.a=1,\
     ingress.host=a.example.com,ingress.tlsSecretName=a,ingress.className=a,ingress.annotations.a=true,\
     apiIngress.host=b.example.com,extraVolumes[0].name=a,extraVolumes[0].emptyDir.medium=Memory,\
     extraVolumeMounts[0].name=a,extraVolumeMounts[0].mountPath=/tmp",
];

/// Values for the variables that the Compose file requires, and settings that keep the tools away from real accounts.
const ENV: [(&str, &str); 6] = [
    ("TENURE_SECRET", "unused"),
    ("POSTGRES_PASSWORD", "unused"),
    ("KUBECONFIG", "/dev/null"),
    ("AWS_ACCESS_KEY_ID", "unused"),
    ("AWS_SECRET_ACCESS_KEY", "unused"),
    ("AWS_EC2_METADATA_DISABLED", "true"),
];

/// Runs every check and reports all failures.
pub(crate) fn check() -> Result<(), Failed> {
    let tools = tools()?;
    let run = |step: &str, program: &str, args: &[&str]| run_with(step, &format!("{tools}/{program}"), args, &ENV);
    let mut results = vec![
        run("Compose file", "docker-compose", &["--file", "deploy/compose/compose.yaml", "config", "--quiet"]),
        run("CloudFormation template", "cfn-lint", &["--template", "deploy/ecs/tenure.yaml"]),
        // A full check would also require the token and the CA file, which each cluster creates for itself.
        run(
            "scrape configuration",
            "promtool",
            &["check", "config", "--syntax-only", "deploy/monitoring/prometheus.yaml"],
        ),
        run("alert rules", "promtool", &["check", "rules", "--lint-fatal", "deploy/monitoring/alerts.yaml"]),
        run("tests of the alert rules", "promtool", &["test", "rules", "deploy/monitoring/alerts.test.yaml"]),
    ];
    let rendered = steps::target_dir("rendered-chart");
    for values in CHART_VALUES {
        let values = format!("image.repository=registry.example.com/tenure,{values}");
        results.push(run("helm lint", "helm", &["lint", "--strict", CHART, "--set", &values]));
        results.push(run("helm template", "helm", &["template", CHART, "--set", &values, "--output-dir", &rendered]));
    }
    steps::all(results)
}

/// Returns the directory that contains the tools, installing them if necessary.
pub(crate) fn tools() -> Result<String, Failed> {
    if let Some(tools) = installed() {
        return Ok(tools);
    }
    let what = PROGRAMS.join(", ");
    if !PROGRAMS.into_iter().all(has) {
        conda::install(&what, &PACKAGES, &prefix(), VARIABLE)?;
        let python = prefix().join("bin/python").to_string_lossy().into_owned();
        steps::run("cfn-lint", &python, &["-m", "pip", "install", "--quiet", "--root-user-action=ignore", CFN_LINT])?;
    }
    debian::extract_program("promtool", &PROMTOOL_PACKAGES, &prefix().join("bin"))?;
    installed().ok_or_else(|| Failed(format!("installed {what}, but cannot find them in {}", prefix().display())))
}

/// Returns the directory that contains the tools, if they are installed.
pub(crate) fn installed() -> Option<String> {
    let dir = prefix().join("bin").canonicalize().ok();
    let dir = dir.filter(|_| PROGRAMS.into_iter().all(has) && has("promtool"));
    std::env::var(VARIABLE).ok().or_else(|| dir.map(|dir| dir.to_string_lossy().into_owned()))
}

fn has(program: &str) -> bool {
    prefix().join("bin").join(program).exists()
}

fn prefix() -> PathBuf {
    program_dir("deploy-tools")
}
