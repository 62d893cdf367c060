//! Runs a test of the current test binary in a child process.

use std::{any::type_name_of_val, env, process::Command, thread};

/// An environment variable that is set in a child process started by [`alone`].
const IS_CHILD: &str = "TENURE_TEST_ALONE";

/// A command that runs one test, even an ignored one. It takes the test function instead of its name, because a name that
/// matches no test would run nothing and succeed.
///
/// # Panics
/// If the path of the current binary is unknown.
pub fn test(function: impl FnOnce()) -> Command {
    // Test names leave out the crate's name.
    let (_, name) = type_name_of_val(&function).split_once("::").expect("the path of a function");
    named(name)
}

/// Runs the body of the current test in a process of its own, for tests that change or measure the whole process.
///
/// # Panics
/// If the body panics, or if the caller is not a test.
pub fn alone(body: impl FnOnce()) {
    if env::var_os(IS_CHILD).is_some() {
        return body();
    }
    // The thread's name is the current test's name, because the test harness names each thread after its test.
    let thread = thread::current();
    let output = named(thread.name().expect("a test's thread")).env(IS_CHILD, "1").output().expect("the test starts");
    let (stdout, stderr) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success() && stdout.contains(" 1 passed;"), "{stdout}{stderr}");
    print!("{stdout}");
}

fn named(test: &str) -> Command {
    let mut command = Command::new(env::current_exe().expect("the path of this test binary"));
    command.args([test, "--exact", "--include-ignored", "--nocapture"]);
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_for_a_test_function_runs_exactly_that_test() {
        let output = test(a_failure_in_the_child_process_fails_the_test).output().unwrap();
        let stdout = String::from_utf8_lossy(&output.stdout);
        assert!(stdout.contains(" 1 passed;"), "{stdout}");
    }

    #[test]
    #[should_panic(expected = "raised in the child")]
    fn a_failure_in_the_child_process_fails_the_test() {
        alone(|| {
            // Exit with an error instead of panicking. `should_panic` also applies in the child process, so a panic
            // would make the test pass there.
            eprintln!("raised in the child");
            std::process::exit(1);
        });
    }
}
