//! The clients' calls in a script. A client repeats a call until it is answered, so a call that is told to retry waits.

use super::*;
use brickfs_common::attr::Attr;
use brickfs_common::fop::{Answer, FopReply};
use std::cell::OnceCell;
use std::sync::LazyLock;
use tokio::task::AbortHandle;

/// Time for the messages that follow a reply, such as the end of a transaction.
const AFTER_REPLY_MS: u64 = 30;

/// A call that has been started.
#[derive(Clone)]
pub struct Op {
    result: Rc<OnceCell<Result<FopReply, Errno>>>,
    task: AbortHandle,
}

impl Op {
    pub fn waits(&self) -> bool {
        !self.task.is_finished()
    }

    /// The client does not send the call again. What it has sent still arrives.
    pub fn abandon(&self) {
        self.task.abort();
    }
}

pub fn object_of(attr: Attr) -> ObjectRef {
    ObjectRef { gfid: attr.gfid, home: attr.home }
}

impl Stage<'_> {
    /// An unused name in a directory that belongs to a set.
    pub fn name(&self, parent: ObjectRef, set: u16) -> Entry<'static> {
        static NAMES: LazyLock<Vec<String>> = LazyLock::new(|| (0..10_000).map(|nth| format!("n{nth}")).collect());
        let unused = || (parent, NAMES[self.names_used.replace(self.names_used.get() + 1)].as_str());
        std::iter::repeat_with(unused).find(|entry| self.set_of(*entry) == set).unwrap()
    }

    pub fn names<const N: usize>(&self, parent: ObjectRef, sets: [u16; N]) -> [Entry<'static>; N] {
        sets.map(|set| self.name(parent, set))
    }

    /// The set to which a name belongs in the newest layout.
    pub fn set_of(&self, (parent, text): Entry) -> u16 {
        self.map().layout.dentry_set(&parent.gfid, &name(text)).0
    }

    /// Starts a call of a client. No time passes.
    pub fn begin(&self, client: usize, fop: Fop) -> Op {
        let (client, result) = (self.clients[client].clone(), Rc::new(OnceCell::new()));
        let slot = result.clone();
        let task = self.tasks.spawn_local(async move { drop(slot.set(client.call(fop).await.map(|it| it.reply))) });
        let op = Op { result, task: task.abort_handle() };
        self.ops.borrow_mut().push(op.clone());
        op
    }

    /// Starts a call of client 0, and lets it get as far as it can.
    pub fn start(&self, fop: Fop) -> Op {
        let op = self.begin(0, fop);
        self.settle();
        op
    }

    /// Waits for the answer to a call.
    #[track_caller]
    pub fn wait(&self, op: &Op) -> Result<FopReply, Errno> {
        self.until(|| !op.waits());
        op.result.get().expect("the call was not abandoned").clone()
    }

    #[track_caller]
    pub fn errno(&self, op: &Op) -> Option<Errno> {
        self.wait(op).err()
    }

    /// Runs a call of client 0 to its end.
    #[track_caller]
    pub fn call(&self, fop: Fop) -> Result<FopReply, Errno> {
        let result = self.wait(&self.begin(0, fop));
        self.sleep(AFTER_REPLY_MS);
        result
    }

    /// The same for a call that must succeed.
    #[track_caller]
    pub fn run(&self, fop: Fop) -> FopReply {
        self.call(fop).expect("the call succeeds")
    }

    #[track_caller]
    pub fn create(&self, entry: Entry) -> ObjectRef {
        object_of(self.run(create(entry)).attr.unwrap())
    }

    #[track_caller]
    pub fn mkdir(&self, entry: Entry) -> ObjectRef {
        object_of(self.run(mkdir(entry)).attr.unwrap())
    }

    #[track_caller]
    pub fn stat(&self, entry: Entry) -> Result<Attr, Errno> {
        self.call(lookup(entry)).map(|reply| reply.attr.unwrap())
    }

    /// The object that a name leads to.
    #[track_caller]
    pub fn find(&self, entry: Entry) -> Result<ObjectRef, Errno> {
        self.stat(entry).map(object_of)
    }

    /// The first block of a file, or of a piece of a striped file.
    #[track_caller]
    pub fn read(&self, file: ObjectRef) -> Vec<u8> {
        match self.run(read(file, 0, manager::BLOCK_BYTES as u32)).result {
            Ok(Answer::Data(data)) => data.into(),
            other => panic!("a read is answered with {other:?}"),
        }
    }
}
