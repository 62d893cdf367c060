//! The Debian packages that the slower tests need. They are installed only with `--install`, or when `CI` is set.

use std::{env, fs, path::Path, process::Command};

use crate::steps::{Failed, output, run_with};

/// A package name and a list of programs. The package, or an equivalent, counts as installed if any of the programs
/// exists.
pub(crate) type Package = (&'static str, &'static [&'static str]);

pub(crate) const POSTGRESQL: Package = ("postgresql", &["initdb"]);
const COMPILER: Package = ("gcc", &["cc"]);
/// Needed by tests that create network namespaces.
pub(crate) const IP: Package = ("iproute2", &["ip"]);
/// Packages that would start a system service of the same name. The tests start their own servers instead.
const SERVICES: [&str; 3] = ["mosquitto", "nats-server", "nginx"];

/// The message brokers that Debian packages, and their command-line clients.
pub(crate) const BROKERS: &[Package] = &[
    ("mosquitto", &["mosquitto"]),
    ("mosquitto-clients", &["mosquitto_sub"]),
    ("nats-server", &["nats-server"]),
    ("kcat", &["kcat"]),
];
/// MariaDB's server and client. These packages start no service.
pub(crate) const MARIADB: &[Package] = &[("mariadb-server-core", &["mariadbd"]), ("mariadb-client-core", &["mariadb"])];
/// The packages that `cargo xtask chaos` needs.
pub(crate) const FOR_CHAOS: &[Package] = &[POSTGRESQL, COMPILER, IP];
/// The packages that `cargo xtask test` needs, besides [`BROKERS`] and [`MARIADB`].
pub(crate) const FOR_TESTS: &[Package] = &[
    POSTGRESQL,
    COMPILER,
    IP,
    ("pgbouncer", &["pgbouncer"]),
    ("chromium", &["chromium", "chromium-browser", "google-chrome"]),
    ("curl", &["curl"]),
    ("faketime", &["faketime"]),
    ("jq", &["jq"]),
    ("openssl", &["openssl"]),
    ("python3", &["python3"]),
    ("sqlite3", &["sqlite3"]),
];

/// Installs the missing packages if that is allowed. Otherwise fails with an error that lists them.
pub(crate) fn require(packages: &[Package]) -> Result<(), Failed> {
    let names = missing(packages);
    if names.is_empty() {
        return Ok(());
    }
    install(&names)?;
    match missing(packages).as_slice() {
        [] => Ok(()),
        still => Err(Failed(format!("installed {}, but still cannot find the programs", still.join(", ")))),
    }
}

/// Installs the named packages if that is allowed. Otherwise fails with an error that lists them.
pub(crate) fn install(names: &[&str]) -> Result<(), Failed> {
    if !may_install() {
        return Err(Failed(how_to_install(names)));
    }
    apt_get("package lists", &["update", "-q"])?;
    let install = ["install", "-y", "-q", "--no-install-recommends"];
    let (services, others): (Vec<&str>, Vec<&str>) = names.iter().partition(|name| SERVICES.contains(name));
    if !others.is_empty() {
        apt_get("packages", &[&install[..], &others].concat())?;
    }
    if !services.is_empty() {
        // With this variable, systemctl ignores the packages' requests to start their services.
        as_root("servers", &[&["SYSTEMD_OFFLINE=1", "apt-get"], &install[..], &services].concat())?;
    }
    services.into_iter().try_for_each(disable_service)
}

/// Stops the service of a package that has just been installed, and keeps it from starting at boot.
fn disable_service(name: &str) -> Result<(), Failed> {
    let step = format!("disable the service {name}");
    if Path::new("/run/systemd/system").exists() {
        as_root(&step, &["systemctl", "disable", "--now", name])?;
    } else if Path::new("/etc/init.d").join(name).exists() {
        as_root(&step, &["invoke-rc.d", name, "stop"])?;
        as_root(&step, &["update-rc.d", name, "disable"])?;
    }
    Ok(())
}

/// Copies `program` into `dir`, from the `PATH` or else from the first of `packages` that apt knows. The package is only
/// unpacked, because installing it could start a system service.
pub(crate) fn extract_program(program: &str, packages: &[&str], dir: &Path) -> Result<(), Failed> {
    let failed = |error| Failed(format!("cannot copy {program} into {}: {error}", dir.display()));
    let copy = |from: &Path| {
        // Rename the finished copy, so that an interrupted run leaves no partial program behind.
        let partial = dir.join(format!("{program}.new"));
        fs::copy(from.join(program), &partial).and_then(|_| fs::rename(&partial, dir.join(program))).map_err(failed)
    };
    if let Some(from) = env::split_paths(&env::var_os("PATH").unwrap_or_default()).find(|it| it.join(program).exists())
    {
        return copy(&from);
    }
    if may_install() {
        apt_get("package lists", &["update", "-q"])?;
    }
    let scratch = dir.join(format!("{program}.unpacked"));
    fs::create_dir_all(&scratch).map_err(failed)?;
    let script = r#"rm -f ./*.deb && apt-get download -q "$1" && dpkg-deb --extract ./*.deb ."#;
    let mut copied = Ok(());
    for package in packages {
        copied = match output(&scratch, "sh", &["-c", script, "sh", package]) {
            Ok(_) => copy(&scratch.join("usr/bin")),
            Err(Failed(why)) => Err(Failed(format!(
                "cannot download {program}; run `sudo apt-get update`, or put {program} on the PATH\n{why}"
            ))),
        };
        if copied.is_ok() {
            break;
        }
    }
    fs::remove_dir_all(&scratch).map_err(failed)?;
    copied
}

fn may_install() -> bool {
    let is_ci = env::var("CI").is_ok_and(|value| !["", "0", "false"].contains(&value.as_str()));
    (is_ci || env::args().any(|argument| argument == "--install")) && on_path("apt-get")
}

fn how_to_install(names: &[&str]) -> String {
    format!(
        "missing packages: {}\nOn Debian or Ubuntu, add --install to this command, or run:\n  \
         sudo apt-get install --no-install-recommends {}\nPlain `cargo test` needs none of them.",
        names.join(", "),
        names.join(" ")
    )
}

fn missing(packages: &[Package]) -> Vec<&'static str> {
    packages.iter().filter(|(_, programs)| !programs.iter().any(|it| is_installed(it))).map(|(name, _)| *name).collect()
}

/// Whether a program is installed. Debian keeps server programs outside an ordinary user's `PATH`, so this also checks
/// the directories that the tests search.
fn is_installed(program: &str) -> bool {
    let postgresql =
        fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten().map(|it| it.path().join("bin"));
    on_path(program) || postgresql.chain([Path::new("/usr/sbin").into()]).any(|dir| dir.join(program).exists())
}

fn apt_get(step: &str, arguments: &[&str]) -> Result<(), Failed> {
    as_root(step, &[&["apt-get"], arguments].concat())
}

/// Runs a command line, which may start with variable assignments, as root and without prompts from packages.
fn as_root(step: &str, line: &[&str]) -> Result<(), Failed> {
    let line = [&["DEBIAN_FRONTEND=noninteractive"], line].concat();
    run_with(step, if is_root() { "env" } else { "sudo" }, &line, &[])
}

pub(crate) fn on_path(program: &str) -> bool {
    let path = env::var_os("PATH").unwrap_or_default();
    env::split_paths(&path).any(|dir| dir.join(program).exists())
}

fn is_root() -> bool {
    Command::new("id").arg("-u").output().is_ok_and(|out| out.stdout.trim_ascii() == b"0")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_package_is_missing_if_none_of_its_programs_is_found() {
        let names = missing(&[("a", &["no-such-program"]), ("b", &["no-such-program", "sh"]), ("c", &["nor-this"])]);
        assert_eq!(names, ["a", "c"]);
        assert!(how_to_install(&names).contains("sudo apt-get install --no-install-recommends a c\n"));
    }
}
