//! What people install: a tarball, a Debian package and, where one can be built, an image. All from the same files.

use std::{
    env::{self, consts},
    fs, io, iter,
    path::Path,
    process,
};

use crate::{
    notices,
    steps::{self, Failed, output, root, run, run_with},
    tiers,
};

const VERSION: &str = env!("CARGO_PKG_VERSION");
const OUT: &str = "target/dist";
/// Where the Debian package's files lie while it is made.
const STAGE: &str = "target/dist/debian";

/// What is copied into the tarball.
const COPIED: [&str; 6] = [
    "LICENSE",
    "CHANGELOG.md",
    "packaging/README.md",
    "packaging/Dockerfile",
    "packaging/tenure.service",
    "packaging/tenure.default",
];

/// The licences of the libraries in the program.
const NOTICES: &str = "THIRD-PARTY-NOTICES";

/// What the program writes for it.
const TOLD: [(&str, &[&str]); 4] = [
    ("tenure.1", &["man"]),
    ("completions/tenure.bash", &["completions", "bash"]),
    ("completions/_tenure", &["completions", "zsh"]),
    ("completions/tenure.fish", &["completions", "fish"]),
];

/// Where that belongs on Debian, and who may read it: settings may hold secrets.
const INSTALLED: [(&str, &str, &str); 9] = [
    ("tenure", "755", "usr/bin/tenure"),
    ("tenure.service", "644", "usr/lib/systemd/system/tenure.service"),
    ("tenure.default", "600", "etc/default/tenure"),
    ("tenure.1", "644", "usr/share/man/man1/tenure.1"),
    ("CHANGELOG.md", "644", "usr/share/doc/tenure/changelog"),
    (NOTICES, "644", "usr/share/doc/tenure/THIRD-PARTY-NOTICES"),
    ("completions/tenure.bash", "644", "usr/share/bash-completion/completions/tenure"),
    ("completions/_tenure", "644", "usr/share/zsh/vendor-completions/_tenure"),
    ("completions/tenure.fish", "644", "usr/share/fish/vendor_completions.d/tenure.fish"),
];

/// What the package itself has, from `packaging/debian`.
const CONTROL: [(&str, &str, &str); 6] = [
    ("control", "644", "DEBIAN/control"),
    ("conffiles", "644", "DEBIAN/conffiles"),
    ("postinst", "755", "DEBIAN/postinst"),
    ("prerm", "755", "DEBIAN/prerm"),
    ("postrm", "755", "DEBIAN/postrm"),
    ("copyright", "644", "usr/share/doc/tenure/copyright"),
];

/// Which build of the program.
pub(crate) enum Program {
    /// The one that people install.
    Release,
    /// The one that the tests have made, to try the packages with.
    Tested,
}

impl Program {
    fn file(&self) -> String {
        let profile = match self {
            Program::Release => "release",
            Program::Tested => tiers::PROFILE,
        };
        format!("{}/tenure", steps::target_dir(profile))
    }

    /// What packs the tarball, and how the Debian package is packed: small for people, quickly for a trial.
    fn packing(&self) -> (&'static str, &'static str) {
        match self {
            Program::Release => ("gzip -9n", "-Zxz"),
            Program::Tested => ("gzip -1n", "-Znone"),
        }
    }
}

/// Makes them in `target/dist` and tries them. CI takes the program that its tests have made, and builds none.
pub(crate) fn dist(program: &Program) -> Result<(), Failed> {
    if let Program::Release = program {
        run("program", "cargo", &["build", "--release", "--locked", "-p", "tenure", "--all-features"])?;
    }
    let name = format!("tenure-{VERSION}-{}-{}", consts::ARCH, consts::OS);
    let files = format!("{OUT}/{name}");
    gather(&program.file(), &files)?;
    // The same commit makes the same files, whenever that is.
    let time = output(root(), "git", &["log", "-1", "--format=%ct"])?;
    let (gzip, compression) = program.packing();
    let tarball = tarball(&name, &time, gzip)?;
    let package = debian_package(&files, &time, compression)?;
    attempt(&["tar", "-xzf", &tarball, "-C"], &format!("{name}/tenure"), &format!("{name}/{NOTICES}"))?;
    attempt(&["dpkg-deb", "-x", &package], "usr/bin/tenure", &format!("usr/share/doc/tenure/{NOTICES}"))?;
    println!();
    for made in [&tarball, &package] {
        let bytes = fs::metadata(Path::new(root()).join(made)).map_err(|error| failed(made, &error))?.len();
        println!("{made}  {:.1} MB", bytes as f64 / 1e6);
    }
    image(&files)
}

fn gather(program: &str, files: &str) -> Result<(), Failed> {
    let (out, files) = (Path::new(root()).join(OUT), Path::new(root()).join(files));
    if out.exists() {
        fs::remove_dir_all(&out).map_err(|error| failed(OUT, &error))?;
    }
    fs::create_dir_all(files.join("completions")).map_err(|error| failed(OUT, &error))?;
    for from in iter::once(program).chain(COPIED) {
        let name = from.rsplit('/').next().unwrap_or(from);
        fs::copy(Path::new(root()).join(from), files.join(name)).map_err(|error| failed(from, &error))?;
    }
    for (name, words) in TOLD {
        let text = output(root(), program, words)?;
        fs::write(files.join(name), text + "\n").map_err(|error| failed(name, &error))?;
    }
    fs::write(files.join(NOTICES), notices::text()?).map_err(|error| failed(NOTICES, &error))
}

fn tarball(name: &str, time: &str, gzip: &str) -> Result<String, Failed> {
    let (tarball, mtime) = (format!("{OUT}/{name}.tar.gz"), format!("--mtime=@{time}"));
    let same =
        ["--sort=name", "--format=gnu", "--owner=0", "--group=0", "--numeric-owner", "--mode=u=rwX,go=rX", &mtime];
    let line = [&same[..], &["-I", gzip, "-cf", &tarball, "-C", OUT, name]].concat();
    run("tarball", "tar", &line)?;
    Ok(tarball)
}

fn debian_package(files: &str, time: &str, compression: &str) -> Result<String, Failed> {
    for (from, table) in [(files, &INSTALLED[..]), ("packaging/debian", &CONTROL)] {
        for (name, mode, place) in table {
            output(root(), "install", &["-D", "-m", mode, &format!("{from}/{name}"), &format!("{STAGE}/{place}")])?;
        }
    }
    for long in ["man/man1/tenure.1", "doc/tenure/changelog"] {
        output(root(), "gzip", &["-9n", &format!("{STAGE}/usr/share/{long}")])?;
    }
    let architecture = output(root(), "dpkg", &["--print-architecture"])?;
    let size = output(root(), "du", &["-sk", "--apparent-size", STAGE])?;
    let control = Path::new(root()).join(STAGE).join("DEBIAN/control");
    let text = fs::read_to_string(&control).map_err(|error| failed(STAGE, &error))?;
    let text = text
        // Debian sorts `0.3.0~rc1` before 0.3.0, and `0.3.0-rc1` after it.
        .replace("{version}", &VERSION.replacen('-', "~", 1))
        .replace("{architecture}", &architecture)
        .replace("{kibibytes}", size.split_whitespace().next().unwrap_or("0"))
        .replace("{glibc}", &glibc(files)?);
    fs::write(&control, text).map_err(|error| failed(STAGE, &error))?;
    let package = format!("{OUT}/tenure_{VERSION}_{architecture}.deb");
    let line = ["--root-owner-group", compression, "--build", STAGE, &package];
    run_with("Debian package", "dpkg-deb", &line, &[("SOURCE_DATE_EPOCH", time)])?;
    fs::remove_dir_all(Path::new(root()).join(STAGE)).map_err(|error| failed(STAGE, &error))?;
    Ok(package)
}

/// The oldest C library that the program starts with: the newest version that its symbols name.
fn glibc(files: &str) -> Result<String, Failed> {
    let program = format!("{files}/tenure");
    let bytes = fs::read(Path::new(root()).join(&program)).map_err(|error| failed(&program, &error))?;
    let versions = bytes.split(|byte| *byte == 0).filter_map(|text| text.strip_prefix(b"GLIBC_2."));
    let newest = versions.filter_map(|minor| std::str::from_utf8(minor).ok()?.parse::<u32>().ok()).max();
    newest.map(|minor| format!("2.{minor}")).ok_or_else(|| Failed(format!("{program} names no version of glibc")))
}

/// Unpacks a package away from the sources, checks that it has the notices, and runs its demo.
fn attempt(unpack: &[&str], program: &str, notices: &str) -> Result<(), Failed> {
    let place = env::temp_dir().join(format!("tenure-dist-{}", process::id()));
    let empty = place.join("empty");
    fs::create_dir_all(&empty).map_err(|error| failed("a directory for trying it", &error))?;
    let program = place.join(program).to_string_lossy().into_owned();
    let done = output(root(), unpack[0], &[&unpack[1..], &[&place.to_string_lossy()]].concat())
        .and_then(|_| fs::metadata(place.join(notices)).map_err(|error| failed(notices, &error)))
        .and_then(|_| output(&empty, &program, &["--version"]))
        .and_then(|version| Ok((version, output(&empty, &program, &["demo", "--seconds", "10"])?)));
    fs::remove_dir_all(&place).map_err(|error| failed("the directory for trying it", &error))?;
    let (version, demo) = done?;
    if version != format!("tenure {VERSION}") {
        return Err(Failed(format!("{} holds {version}, not {VERSION}", unpack.join(" "))));
    }
    let balance = demo.rfind("\nsent ").map_or(demo.as_str(), |at| &demo[at..]);
    println!("\n--- unpacked by {}: {version}, and its demo ends with{balance}", unpack[0]);
    Ok(())
}

/// Not everybody who builds the rest can build one: whoever cannot is told how it is done elsewhere.
fn image(files: &str) -> Result<(), Failed> {
    let dockerfile = include_str!("../../packaging/Dockerfile");
    let base = dockerfile.lines().find_map(|line| line.strip_prefix("FROM ")).unwrap_or_default();
    let tag = format!("tenure:{VERSION}");
    let mut reasons = String::new();
    // The others leave the health check out unless they are asked for Docker's format.
    for (builder, format) in
        [("docker", &[][..]), ("podman", &["--format", "docker"]), ("buildah", &["--format", "docker"])]
    {
        match output(root(), builder, &["pull", base]) {
            Ok(_) => {
                run("image", builder, &[&["build"], format, &["-t", &tag, files]].concat())?;
                println!("{tag}  is an image of {builder}");
                return Ok(());
            }
            Err(Failed(why)) => reasons += &format!("  {}\n", why.trim_end().replace('\n', " ")),
        }
    }
    println!(
        "\nNo image: nothing here can fetch {base}.\n{reasons}Where Docker runs, this builds it:\n  docker build -t {tag} {files}"
    );
    Ok(())
}

fn failed(what: &str, error: &io::Error) -> Failed {
    Failed(format!("{what}: {error}"))
}
