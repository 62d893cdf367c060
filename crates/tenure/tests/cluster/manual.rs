//! Runs the commands of the README and the tutorials, and compares their output with what the pages show.
//!
//! All `sh` blocks of a page run in order in one shell. If a `text` block follows, it is the expected output. A block
//! is skipped if a comment that starts with `<!-- not` precedes it and says why. Only the port numbers are changed.

#[cfg(feature = "mongodb")]
mod production;

use std::{
    collections::BTreeSet,
    env, fs,
    io::{BufRead, BufReader, Write},
    os::unix::{fs::symlink, process::CommandExt},
    path::{Path, PathBuf},
    process::{Child, ChildStdout, Command, Stdio},
    thread::sleep,
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, kill_process_group};
use tempfile::TempDir;
use tenure_testbed::{port::free_port, server::Postgres};

use crate::{
    edc::{self, rig::sandbox},
    support::cluster::{TIMEOUT, program},
};

/// The ports that the pages use. The first two are the defaults of `--api` and `--peer`.
const PORTS: [u16; 7] = [7070, 7071, 7080, 7081, 7090, 7091, 9001];
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// The commands of one `sh` block, and the output that the page shows for them.
struct Step {
    commands: String,
    expected: String,
}

fn steps(page: &str) -> Vec<Step> {
    let text = fs::read_to_string(repository().join(page)).unwrap();
    // Prose and code blocks alternate.
    let parts: Vec<&str> = text.split("```").collect();
    let is_excluded =
        |index: usize| parts[index - 1].trim_end().lines().last().is_some_and(|it| it.starts_with("<!-- not "));
    let step = |index: usize| {
        let commands = parts[index].strip_prefix("sh\n")?;
        let expected = parts
            .get(index + 2)
            .and_then(|block| block.strip_prefix("text\n"))
            .filter(|_| !is_excluded(index + 2))
            .unwrap_or_default();
        (!is_excluded(index)).then(|| Step { commands: commands.to_owned(), expected: expected.to_owned() })
    };
    (1..parts.len()).step_by(2).filter_map(step).collect()
}

/// Normalises a line by removing what differs between runs: the width of columns, and every number except zero.
fn shape(line: &str) -> String {
    let chars: Vec<char> = line.split_whitespace().collect::<Vec<_>>().join(" ").chars().collect();
    let is_numeric = |c: &char| c.is_ascii_digit() || *c == '.';
    let runs = chars.chunk_by(|a, b| is_numeric(a) && is_numeric(b) || *a == '-' && *b == '-');
    runs.map(|run| if run.iter().any(|c| ('1'..='9').contains(c)) { '#' } else { run[0] }).collect()
}

/// A shell in an empty directory. Dropping it kills the shell and everything that it started.
struct Shell {
    process: Child,
    exit_codes: BufReader<ChildStdout>,
    directory: TempDir,
    ports: [u16; PORTS.len()],
}

impl Shell {
    fn start(variables: &[(&str, &str)]) -> Shell {
        let directory = tempfile::tempdir().unwrap();
        let ports = PORTS.map(|_| free_port());
        let bin = directory.path().join("bin");
        fs::create_dir(&bin).unwrap();
        symlink(program(), bin.join("tenure")).unwrap();
        symlink(repository().join("deploy"), directory.path().join("deploy")).unwrap();
        // Run the shell under the `timeout` command, so that its background processes are killed even if this test
        // process dies first.
        let mut process = Command::new("timeout")
            .args(["--signal=KILL", "600", "bash"])
            .current_dir(directory.path())
            .env("PATH", format!("{}:{}", bin.display(), env::var("PATH").unwrap()))
            .env("TENURE_SERVER", format!("http://127.0.0.1:{}", ports[0]))
            .env("TENURE_API", format!("127.0.0.1:{}", ports[0]))
            .env("TENURE_PEER", format!("127.0.0.1:{}", ports[1]))
            .envs(variables.iter().copied())
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        Shell { exit_codes: BufReader::new(process.stdout.take().unwrap()), process, directory, ports }
    }

    /// Runs commands, and returns whether all of them succeeded, and their output.
    fn run(&mut self, commands: &str) -> (bool, String) {
        let replace = |text: String, (old, new): (&u16, &u16)| text.replace(&format!(":{old}"), &format!(":{new}"));
        let commands = PORTS.iter().zip(&self.ports).fold(commands.to_owned(), replace);
        fs::write(self.directory.path().join("step.sh"), commands).unwrap();
        let at = self.directory.path().display();
        let line = format!("code=0; trap 'code=$?' ERR; . '{at}/step.sh' >'{at}/step.out' 2>&1 </dev/null; echo $code");
        writeln!(self.process.stdin.as_mut().unwrap(), "{line}").unwrap();
        let mut code = String::new();
        self.exit_codes.read_line(&mut code).unwrap();
        (code.trim() == "0", fs::read_to_string(self.directory.path().join("step.out")).unwrap())
    }

    /// Runs the commands of one `sh` block. If the page shows their output, the commands are repeated until that output
    /// appears, just as a user would repeat a query.
    fn follow(&mut self, step: &Step) {
        let start = Instant::now();
        loop {
            let (succeeded, output) = self.run(&step.commands);
            let printed: BTreeSet<String> = output.lines().map(shape).collect();
            let mut expected = step.expected.lines().filter(|line| !line.is_empty() && *line != "...");
            let missing = expected.find(|line| !printed.contains(&shape(line)));
            if succeeded && missing.is_none() {
                return;
            }
            let may_retry = !step.expected.is_empty() && start.elapsed() < TIMEOUT;
            assert!(may_retry, "{}\nsucceeded: {succeeded}; missing: {missing:?}; output:\n{output}", step.commands);
            sleep(RETRY_INTERVAL);
        }
    }

    fn output(&mut self, commands: &str) -> String {
        let (succeeded, output) = self.run(commands);
        assert!(succeeded, "{commands}: {output}");
        output
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        let _already_gone = kill_process_group(Pid::from_child(&self.process), Signal::KILL);
        let _reaped = self.process.wait();
    }
}

/// Asserts that docs/reference/tables.md lists exactly these columns, given as lines of the form `table|column`.
fn assert_columns_are_documented(columns: &str) {
    let page = fs::read_to_string(repository().join("docs/reference/tables.md")).unwrap();
    for table in ["tenure_flow_fence", "tenure_rejected"] {
        let section = page.split("\n## ").find_map(|section| section.strip_prefix(&format!("{table}\n"))).unwrap();
        let rows = section.lines().skip_while(|line| !line.starts_with('|')).take_while(|line| line.starts_with('|'));
        let documented: BTreeSet<_> = rows.filter_map(|row| row.strip_prefix("| `")?.split('`').next()).collect();
        let actual: BTreeSet<_> = columns.lines().filter_map(|line| line.strip_prefix(&format!("{table}|"))).collect();
        assert!(!actual.is_empty(), "{table} does not exist: {columns}");
        assert_eq!(documented, actual, "the columns of {table}");
    }
}

#[test]
fn the_readme_example_prints_rows_and_leaves_no_files_in_the_clone() {
    let temporary = tempfile::tempdir().unwrap();
    let (mut shell, steps) = (Shell::start(&[("TMPDIR", temporary.path().to_str().unwrap())]), steps("README.md"));
    // The directory in which the shell starts takes the place of the clone.
    let list_clone = format!("find -L '{}' | sort", shell.directory.path().display());
    let files_before = shell.output(&list_clone);
    assert!(steps.iter().any(|step| step.commands.contains("sqlite3") && !step.expected.is_empty()));
    steps.iter().for_each(|step| shell.follow(step));
    let query = "select t.name, c.name from sqlite_master t, pragma_table_info(t.name) c";
    assert_columns_are_documented(&shell.output(&format!("sqlite3 -cmd '.timeout 30000' feeds.db '{query}'")));
    assert_eq!(shell.output(&list_clone), files_before);
}

#[test]
fn the_tutorial_can_be_followed_and_loses_no_record() {
    let postgres = Postgres::start();
    let url = postgres.database();
    let (mut shell, steps) = (Shell::start(&[("PG_URL", &url)]), steps("docs/tutorial.md"));
    assert!(steps.iter().any(|step| step.commands.contains("kill -9")));
    steps.iter().for_each(|step| shell.follow(step));

    let feeds =
        "select count(*) = max(seq) and count(*) = count(distinct seq) as is_complete from trades group by feed_id";
    let summary = postgres.sql(&url, &format!("select count(*), bool_and(is_complete) from ({feeds}) feeds"));
    assert_eq!(summary.trim(), "7|t");
    assert_columns_are_documented(
        &postgres.sql(&url, "select table_name, column_name from information_schema.columns"),
    );
}

#[test]
fn the_dataspace_tutorial_can_be_followed_with_a_real_edc() {
    sandbox::test(async |_| {
        let (repository, jars) = (repository().display().to_string(), edc::legacy_class_path().replace(':', " "));
        let options = edc::rig::java::FRUGAL.join(" ");
        let mut shell = Shell::start(&[("REPO", &repository), ("JARS", &jars), ("JAVA_TOOL_OPTIONS", &options)]);
        shell.output("mkdir lib && ln -s $JARS lib");
        let steps = steps("docs/dataspace/tutorial.md");
        assert!(steps.iter().any(|step| step.expected.contains("identical")));
        steps.iter().for_each(|step| shell.follow(step));
    });
}
