//! Downloads Java programs with Maven, into `target/programs/maven`.

use std::{env, fs, io, path::Path};

use crate::{
    debian,
    steps::{self, Failed, program_dir, root, run},
};

const MIN_JAVA_VERSION: u32 = 17;
/// Dependencies that EDC's artifacts declare, but that are not needed to run them and that Maven may not find.
const EXCLUDED: [(&str, &str); 2] =
    [("org.eclipse.jetty.websocket", "jetty-websocket"), ("org.eclipse.edc", "edr-cache-api")];

/// A Java program that is published on Maven Central.
pub(crate) struct JavaProgram {
    /// The program's name and version, for messages.
    pub(crate) title: String,
    /// The environment variable that gives the tests the class path. Set it to use an existing copy.
    pub(crate) variable: &'static str,
    /// The artifacts to download with their dependencies, each as `GROUP:ARTIFACT:VERSION`.
    pub(crate) artifacts: Vec<String>,
}

impl JavaProgram {
    /// Returns the class path: `given`, or else the one in the program's variable, or else that of a downloaded copy.
    pub(crate) fn class_path(&self, given: Option<&str>) -> Result<String, Failed> {
        let Some(given) = given.map(str::to_owned).or_else(|| env::var(self.variable).ok()) else {
            return self.downloaded();
        };
        require_java()?;
        absolute(&given).map_err(|why| Failed(format!("the class path of {}: {why}", self.title)))
    }

    /// Returns the class path of a downloaded copy.
    pub(crate) fn downloaded(&self) -> Result<String, Failed> {
        require_java()?;
        let name: String = self.title.split_whitespace().collect::<Vec<_>>().join("-").to_lowercase();
        let dir = program_dir("maven").join(name);
        if !dir.join("lib").is_dir() {
            debian::require(&[("maven", &["mvn"])])?;
            self.download(&dir).map_err(|Failed(why)| {
                let JavaProgram { title, variable, .. } = self;
                Failed(format!(
                    "cannot download {title} with Maven ({why}); check the access to Maven Central, or set {variable} \
                     to the class path of a copy that you have"
                ))
            })?;
        }
        Ok(format!("{}/*", dir.join("lib").canonicalize().map_err(failed)?.display()))
    }

    /// Prints the assignment of the program's variable for a shell, and downloads the program if necessary.
    pub(crate) fn print_variable(&self) -> Result<(), Failed> {
        self.class_path(None).map(|class_path| println!("{}='{class_path}'", self.variable))
    }

    fn download(&self, dir: &Path) -> Result<(), Failed> {
        let (pom, partial) = (dir.join("pom.xml"), dir.join("partial"));
        fs::create_dir_all(dir).and_then(|()| fs::write(&pom, self.pom())).map_err(failed)?;
        let goal = ["dependency:copy-dependencies", &format!("-DoutputDirectory={}", partial.display())];
        run(&self.title, "mvn", &[&["--batch-mode", "--quiet", "--file", &pom.to_string_lossy()], &goal[..]].concat())?;
        // Rename the directory into place, so that a partial download is never mistaken for an installation.
        fs::rename(partial, dir.join("lib")).map_err(failed)
    }

    fn pom(&self) -> String {
        let id = |group: &str, name: &str| format!("<groupId>{group}</groupId><artifactId>{name}</artifactId>");
        let exclusions = EXCLUDED.map(|(group, name)| format!("<exclusion>{}</exclusion>", id(group, name))).concat();
        let mut dependencies = String::new();
        for artifact in &self.artifacts {
            let parts = Vec::from_iter(artifact.splitn(3, ':'));
            dependencies += &format!(
                "<dependency>{}<version>{}</version><exclusions>{exclusions}</exclusions></dependency>\n",
                id(parts[0], parts[1]),
                parts[2]
            );
        }
        format!(
            "<project><modelVersion>4.0.0</modelVersion>{}<version>1</version>\n\
             <dependencies>\n{dependencies}</dependencies></project>\n",
            id("tenure", "download")
        )
    }
}

/// Checks that each entry of a class path exists, and makes it absolute, because the tests run in another directory.
fn absolute(class_path: &str) -> Result<String, String> {
    let entries = class_path.split(':').map(|entry| {
        let (path, wildcard) = entry.strip_suffix("/*").map_or((entry, ""), |dir| (dir, "/*"));
        let path = fs::canonicalize(path).map_err(|error| format!("cannot open {path:?}: {error}"))?;
        Ok(format!("{}{wildcard}", path.display()))
    });
    entries.collect::<Result<Vec<_>, String>>().map(|entries| entries.join(":"))
}

fn require_java() -> Result<(), Failed> {
    debian::require(&[("default-jre-headless", &["java"]), ("util-linux", &["setpriv"])])?;
    // Java 8 does not know the option `--version`.
    let version = steps::output(root(), "java", &["--version"]).ok().and_then(|text| major_version(&text));
    if version.is_some_and(|version| version >= MIN_JAVA_VERSION) {
        return Ok(());
    }
    Err(Failed(format!(
        "the `java` on the PATH is older than Java {MIN_JAVA_VERSION}; install a newer one, such as \
         openjdk-{MIN_JAVA_VERSION}-jre-headless, and put it first on the PATH"
    )))
}

/// Reads the output of `java --version`, which starts like `openjdk 17.0.15 2025-04-15`.
fn major_version(text: &str) -> Option<u32> {
    text.split_whitespace().nth(1)?.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
}

fn failed(error: io::Error) -> Failed {
    Failed(format!("target/programs/maven: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_major_version_of_java_is_parsed_from_its_version_string() {
        let texts = ["openjdk 17.0.15 2025-04-15", "java 25 2025-09-16 LTS", "openjdk 26-ea", ""];
        assert_eq!(texts.map(major_version), [Some(17), Some(25), Some(26), None]);
    }

    #[test]
    fn class_path_entries_are_resolved_to_existing_absolute_paths() {
        let src = Path::new("src").canonicalize().unwrap().display().to_string();
        assert_eq!(absolute("src:src/*"), Ok(format!("{src}:{src}/*")));
        assert!(absolute("src:no-such-dir/*").unwrap_err().contains("\"no-such-dir\""));
    }
}
