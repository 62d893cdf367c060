//! The file arguments of `check` and `explain`.

use clap::Args;

/// Files with documents. They can be given with `-f`, as for `apply` and `verify`, or as plain arguments.
#[derive(Args)]
#[group(skip)]
pub(super) struct Files {
    /// Files or directories with documents, or - for standard input.
    #[arg(value_name = "FILE", group = "input")]
    paths: Vec<String>,
    /// The same as FILE, for consistency with `apply` and `verify`.
    #[arg(short = 'f', long = "file", num_args = 1.., value_name = "FILE|DIR|-", group = "input")]
    files: Vec<String>,
}

impl Files {
    pub(super) fn all(&self) -> Vec<String> {
        [self.paths.as_slice(), &self.files].concat()
    }
}
