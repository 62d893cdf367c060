//! Tasks that a node cannot do without.
//!
//! A node whose session is kept by one task while another has died would hold flows that nobody
//! looks after. It is better gone: its session ends, and others take over.

use std::{
    future::Future,
    process,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use futures_util::FutureExt as _;
use tenure_connect::world::World;
use tracing::Level;

use super::stderr;

/// Set once the process has nothing left to look after.
static DISMISSED: AtomicBool = AtomicBool::new(false);

/// A world that can end.
pub trait Process: World {
    /// Ends the process at once, without handing anything over. Nothing of it runs afterwards.
    fn end(&self, why: &str);
}

/// Runs a task that must not end before the process does. If it ends or panics, the process ends
/// at once, without handing anything over.
pub fn spawn(process: &Arc<dyn Process>, what: &'static str, task: impl Future<Output = ()> + Send + 'static) {
    let this = Arc::clone(process);
    process.spawn(Box::pin(async move {
        let ended = std::panic::AssertUnwindSafe(task).catch_unwind().await;
        let how = if ended.is_ok() { "has ended" } else { "has panicked" };
        if !DISMISSED.load(Ordering::SeqCst) {
            this.end(&format!("{what} {how}"));
        }
    }));
}

/// From now on such tasks may end. A process that ends in order drops them one by one, and those that are left find
/// their channels closed.
pub(super) fn dismiss() {
    DISMISSED.store(true, Ordering::SeqCst);
}

/// Ends the process at once, without handing anything over.
pub fn end(why: &str) -> ! {
    stderr::say(
        Level::ERROR,
        format_args!("tenure: {why}; this node cannot go on and ends at once, so that others take over"),
    );
    stderr::settle(stderr::LAST_WORDS);
    process::abort();
}

#[cfg(test)]
mod tests {
    use std::{sync::Mutex, time::Duration};

    use futures_util::future::BoxFuture;
    use tenure_core::moment::Moment;

    use super::*;

    /// Does tasks at once, and notes why it should have ended.
    #[derive(Default)]
    struct Noting(Mutex<Vec<String>>);

    impl World for Noting {
        fn now(&self) -> Moment {
            Moment(0)
        }

        fn sleep(&self, _: Duration) -> BoxFuture<'static, ()> {
            Box::pin(async {})
        }

        fn spawn(&self, task: BoxFuture<'static, ()>) {
            task.now_or_never().unwrap();
        }
    }

    impl Process for Noting {
        fn end(&self, why: &str) {
            self.0.lock().unwrap().push(why.to_owned());
        }
    }

    #[test]
    fn a_task_that_ends_ends_the_process_unless_that_is_ending_in_order() {
        let noting = Arc::new(Noting::default());
        let process: Arc<dyn Process> = noting.clone();
        spawn(&process, "one", async {});
        dismiss();
        spawn(&process, "another", async {});
        assert_eq!(*noting.0.lock().unwrap(), ["one has ended"]);
    }
}
