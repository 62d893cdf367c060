//! What people install: a tarball, a Debian package and, where one can be built, an image. All from the same files.

use std::{
    env::{self, consts},
    fs, io, iter,
    path::Path,
    process,
};

use crate::steps::{Failed, command, root, run, run_with};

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

/// What the program writes for it.
const TOLD: [(&str, &[&str]); 4] = [
    ("tenure.1", &["man"]),
    ("completions/tenure.bash", &["completions", "bash"]),
    ("completions/_tenure", &["completions", "zsh"]),
    ("completions/tenure.fish", &["completions", "fish"]),
];

/// Where that belongs on Debian, and who may read it: settings may hold secrets.
const INSTALLED: [(&str, &str, &str); 8] = [
    ("tenure", "755", "usr/bin/tenure"),
    ("tenure.service", "644", "usr/lib/systemd/system/tenure.service"),
    ("tenure.default", "600", "etc/default/tenure"),
    ("tenure.1", "644", "usr/share/man/man1/tenure.1"),
    ("CHANGELOG.md", "644", "usr/share/doc/tenure/changelog"),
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
    fn file(&self) -> &'static str {
        match self {
            Program::Release => "target/release/tenure",
            Program::Tested => "target/debug/tenure",
        }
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
        run("program", "cargo", &["build", "--release", "--locked", "--features", "mongodb"])?;
    }
    let name = format!("tenure-{VERSION}-{}-{}", consts::ARCH, consts::OS);
    let files = format!("{OUT}/{name}");
    gather(program.file(), &files)?;
    // The same commit makes the same files, whenever that is.
    let time = ask(root(), "git", &["log", "-1", "--format=%ct"])?;
    let (gzip, compression) = program.packing();
    let tarball = tarball(&name, &time, gzip)?;
    let package = debian_package(&files, &time, compression)?;
    attempt(&["tar", "-xzf", &tarball, "-C"], &format!("{name}/tenure"))?;
    attempt(&["dpkg-deb", "-x", &package], "usr/bin/tenure")?;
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
        let text = ask(root(), &format!("{}/{program}", root()), words)?;
        fs::write(files.join(name), text + "\n").map_err(|error| failed(name, &error))?;
    }
    Ok(())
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
            ask(root(), "install", &["-D", "-m", mode, &format!("{from}/{name}"), &format!("{STAGE}/{place}")])?;
        }
    }
    for long in ["man/man1/tenure.1", "doc/tenure/changelog"] {
        ask(root(), "gzip", &["-9n", &format!("{STAGE}/usr/share/{long}")])?;
    }
    let architecture = ask(root(), "dpkg", &["--print-architecture"])?;
    let size = ask(root(), "du", &["-sk", "--apparent-size", STAGE])?;
    let control = Path::new(root()).join(STAGE).join("DEBIAN/control");
    let text = fs::read_to_string(&control).map_err(|error| failed(STAGE, &error))?;
    let text = text
        .replace("{version}", VERSION)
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

/// Unpacks it far from the sources, and has the program in it do the main job.
fn attempt(unpack: &[&str], program: &str) -> Result<(), Failed> {
    let place = env::temp_dir().join(format!("tenure-dist-{}", process::id()));
    let empty = place.join("empty");
    fs::create_dir_all(&empty).map_err(|error| failed("a directory for trying it", &error))?;
    let program = place.join(program).to_string_lossy().into_owned();
    let done = ask(root(), unpack[0], &[&unpack[1..], &[&place.to_string_lossy()]].concat())
        .and_then(|_| ask(&empty, &program, &["--version"]))
        .and_then(|version| Ok((version, ask(&empty, &program, &["demo", "--seconds", "10"])?)));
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
        match ask(root(), builder, &["pull", base]) {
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

/// What a program says, without the last line break.
fn ask(dir: impl AsRef<Path>, program: &str, args: &[&str]) -> Result<String, Failed> {
    let line = format!("{program} {}", args.join(" "));
    let output = command(program).args(args).current_dir(dir).output().map_err(|error| failed(&line, &error))?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim_end().to_owned();
    if output.status.success() {
        Ok(text(&output.stdout))
    } else {
        Err(Failed(format!("{line}: {}\n{}\n{}", output.status, text(&output.stdout), text(&output.stderr))))
    }
}

fn failed(what: &str, error: &io::Error) -> Failed {
    Failed(format!("{what}: {error}"))
}
