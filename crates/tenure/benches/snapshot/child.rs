//! Runs each contestant in a copy of this benchmark. One process cannot hold the sockets of several feed servers within
//! the usual limit on open files.
//!
//! A child prints its figures, followed by an empty line. It checks the stored rows only after its standard input has
//! closed, because that check is expensive and would disturb the children that are still measuring.

use std::{
    env,
    io::{self, BufRead, BufReader},
    process::{self, Command, Stdio},
};

/// The first argument of a child process. The other two arguments are the shape and the contestant.
const CHILD_FLAG: &str = "--run-contestant";

pub(crate) struct Child(process::Child);

impl Child {
    pub(crate) fn start(shape: &str, contestant: &str) -> Child {
        let mut command = Command::new(env::current_exe().expect("the path of this benchmark"));
        command.args([CHILD_FLAG, shape, contestant]).stdin(Stdio::piped()).stdout(Stdio::piped());
        Child(command.spawn().expect("the child process starts"))
    }

    /// Waits for the figures. There are none if the run fails.
    pub(crate) fn figures(&mut self) -> Vec<(String, f64)> {
        let lines = BufReader::new(self.0.stdout.as_mut().expect("a pipe")).lines().map_while(Result::ok);
        let figure = |line: String| {
            let (name, value) = line.split_once('\t').expect("a name and a value");
            (name.to_owned(), value.parse().expect("a number"))
        };
        lines.take_while(|line| !line.is_empty()).map(figure).collect()
    }

    /// Lets the child check the stored rows. Returns whether the run and the check have succeeded.
    pub(crate) fn finish(mut self) -> bool {
        // `wait` closes the child's standard input.
        self.0.wait().expect("the child's status").success()
    }
}

/// If this process is a child, returns its shape and its contestant.
pub(crate) fn assignment() -> Option<(String, String)> {
    let [flag, shape, contestant] = <[String; 3]>::try_from(Vec::from_iter(env::args().skip(1))).ok()?;
    (flag == CHILD_FLAG).then_some((shape, contestant))
}

/// Sends the figures to the parent, and waits until this child may check the stored rows.
pub(crate) fn report(figures: &[(&str, f64)]) {
    for (name, value) in figures {
        println!("{name}\t{value}");
    }
    println!();
    io::copy(&mut io::stdin(), &mut io::sink()).expect("the standard input is readable");
}
