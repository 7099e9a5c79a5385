//! Hidden, deprecated aliases for public names that have been renamed since a release. Nothing in this workspace uses
//! them.
//!
//! The crate root re-exports the contents of the module `root`. Each other module here is re-exported by the crate's
//! public module of the same name.

use crate::{CallResponse, Crash, Direction, HttpContext, Instance};

pub(crate) mod root {
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `Direction`")]
    pub use crate::Direction as Way;

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `CompileError`")]
    pub use crate::CompileError as Unfit;

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `CallResponse`")]
    pub type Answer = crate::CallResponse;

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `LocalReply`")]
    pub type Reply = crate::LocalReply;

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `HttpContext`")]
    pub use crate::HttpContext as Subject;
}

impl<S: HttpContext> Instance<S> {
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `on_call_response`")]
    pub fn answer(&mut self, call: u32, response: CallResponse) -> Result<(), Crash> {
        self.on_call_response(call, response)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `on_queue_ready`")]
    pub fn has_item(&mut self, queue: u32) -> Result<(), Crash> {
        self.on_queue_ready(queue)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `buffered_len`")]
    pub fn held(&mut self, id: i32, direction: Direction) -> usize {
        self.buffered_len(id, direction)
    }
}
