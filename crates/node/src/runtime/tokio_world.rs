//! The production implementation of `World`, on top of Tokio.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use tenure_connector::world::World;
use tenure_document::moment::Moment;
use tokio::{runtime::Handle, sync::watch, task::JoinHandle};

use super::{
    clock,
    critical_task::{self, Process},
};

/// Receives the reason why a node cannot continue. It may be called on any thread.
pub type FatalErrorHook = Arc<dyn Fn(&str) + Send + Sync>;

/// The tasks of one node, which can be cancelled together. Clones share the same tasks.
#[derive(Clone)]
pub struct TaskGroup(Arc<GroupState>);

struct GroupState {
    /// `None` once the group has been cancelled.
    tasks: Mutex<Option<Vec<JoinHandle<()>>>>,
    is_shutting_down: AtomicBool,
    on_fatal_error: FatalErrorHook,
    fatal_error: watch::Sender<Option<String>>,
}

impl TaskGroup {
    /// Creates an empty group. After a fatal error, the group calls `on_fatal_error` and then cancels its tasks.
    pub fn new(on_fatal_error: FatalErrorHook) -> TaskGroup {
        TaskGroup(Arc::new(GroupState {
            tasks: Mutex::new(Some(Vec::new())),
            is_shutting_down: AtomicBool::new(false),
            on_fatal_error,
            fatal_error: watch::Sender::default(),
        }))
    }

    /// Returns a world that spawns tasks of this group on the given runtime.
    pub fn world(&self, threads: Handle) -> TokioWorld {
        TokioWorld { threads, group: self.clone() }
    }

    /// Allows critical tasks to exit from now on. See [`Process::is_shutting_down`].
    pub fn begin_shutdown(&self) {
        self.0.is_shutting_down.store(true, Ordering::SeqCst);
    }

    /// Cancels all tasks, including those that are spawned later. Returns handles with which to wait for them.
    pub fn cancel(&self) -> Vec<JoinHandle<()>> {
        self.begin_shutdown();
        let tasks = self.tasks().take().unwrap_or_default();
        tasks.iter().for_each(JoinHandle::abort);
        tasks
    }

    /// Waits for a fatal error, and returns its description.
    pub async fn fatal_error(&self) -> String {
        // The wait cannot fail, because the group owns the sender.
        let mut errors = self.0.fatal_error.subscribe();
        errors.wait_for(Option::is_some).await.ok().and_then(|why| why.clone()).unwrap_or_default()
    }

    fn add(&self, task: JoinHandle<()>) {
        let mut tasks = self.tasks();
        let Some(tasks) = tasks.as_mut() else { return task.abort() };
        if tasks.len() == tasks.capacity() {
            // A handle keeps the memory of its finished task, so leave room for only a few of them.
            tasks.retain(|task| !task.is_finished());
            let spare = tasks.len() / 8 + 16;
            tasks.shrink_to(tasks.len() + spare);
            tasks.reserve_exact(spare);
        }
        tasks.push(task);
    }

    fn tasks(&self) -> MutexGuard<'_, Option<Vec<JoinHandle<()>>>> {
        self.0.tasks.lock()
    }
}

/// A `World` that uses the machine's clock and a Tokio runtime in this process.
#[derive(Clone)]
pub struct TokioWorld {
    threads: Handle,
    group: TaskGroup,
}

impl TokioWorld {
    /// Creates a world that spawns its tasks on the given runtime, and aborts the process after a fatal error.
    pub fn on(threads: Handle) -> TokioWorld {
        TaskGroup::new(Arc::new(|why| critical_task::abort_process(why))).world(threads)
    }
}

impl World for TokioWorld {
    fn now(&self) -> Moment {
        clock::now()
    }

    fn sleep(&self, span: Duration) -> BoxFuture<'static, ()> {
        Box::pin(tokio::time::sleep(span))
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        let is_cancelled = self.group.tasks().is_none();
        // The lock must not be held here: a runtime that is shutting down drops the task, which may spawn another.
        if !is_cancelled {
            self.group.add(self.threads.spawn(task));
        }
    }
}

impl Process for TokioWorld {
    fn end(&self, why: &str) {
        (self.group.0.on_fatal_error)(why);
        self.group.cancel();
        self.group.0.fatal_error.send_replace(Some(why.to_owned()));
    }

    fn is_shutting_down(&self) -> bool {
        self.group.0.is_shutting_down.load(Ordering::SeqCst)
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use tokio::{sync::oneshot, time::timeout};

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(20);

    /// Returns a group, a world of that group, and the fatal errors that the group has reported.
    fn group() -> (TaskGroup, Arc<dyn Process>, Arc<Mutex<Vec<String>>>) {
        let errors = Arc::<Mutex<Vec<String>>>::default();
        let reported = Arc::clone(&errors);
        let group = TaskGroup::new(Arc::new(move |why| reported.lock().push(why.to_owned())));
        let world = Arc::new(group.world(Handle::current()));
        (group, world, errors)
    }

    /// Spawns a critical task that never returns. The receiver fails once the task has been dropped.
    fn endless_task(world: &Arc<dyn Process>) -> oneshot::Receiver<()> {
        let (alive, dropped) = oneshot::channel();
        critical_task::spawn(world, "an endless task", async move {
            let _alive = alive;
            pending().await
        });
        dropped
    }

    #[tokio::test]
    async fn a_fatal_error_cancels_only_the_tasks_in_the_same_group() {
        let ((failing, world, errors), (stopped, other_world, other_errors)) = (group(), group());
        let (own, mut other) = (endless_task(&world), endless_task(&other_world));
        stopped.begin_shutdown();
        critical_task::spawn(&other_world, "a task", async {});
        critical_task::spawn(&world, "a task", async {});

        assert_eq!(timeout(TIMEOUT, failing.fatal_error()).await.unwrap(), "a task exited unexpectedly");
        assert_eq!(*errors.lock(), ["a task exited unexpectedly"]);
        timeout(TIMEOUT, own).await.unwrap().unwrap_err();
        timeout(TIMEOUT, endless_task(&world)).await.unwrap().unwrap_err();
        assert_eq!(other.try_recv(), Err(oneshot::error::TryRecvError::Empty));
        assert!(other_errors.lock().is_empty());
    }

    #[tokio::test]
    async fn finished_tasks_do_not_accumulate() {
        let (group, world, _) = group();
        for _ in 0..1000 {
            world.spawn(Box::pin(async {}));
            tokio::task::yield_now().await;
        }
        assert!(group.cancel().len() < 100);
    }
}
