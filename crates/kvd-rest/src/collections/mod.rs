//! Hashes, sets, lists, sorted sets and streams in the REST protocol. Their serialization is in `body`.
//!
//! | Module | Contents |
//! |---|---|
//! | `member` | The types that the server and the client share |
//! | `page` | Reading members in pages |
//! | `write` | The writes that a request asks for |
//! | `line` | The lines that hold a collection in an export |

mod line;
#[warn(missing_docs)]
mod member;
pub(super) mod page;
#[warn(missing_docs)]
mod write;

pub(crate) use line::NextWork;
pub use line::{Line, LineBuilder, LinePart, Lines, StreamState};
pub use member::{End, Member, MemberEdit, MemberPage, MembersChanged, Patch, ValueType};
pub use page::PAGE_BYTES;
pub use write::{Amount, MemberWrite, Step};

/// The kind of request for members, which determines the response.
#[derive(Clone, Debug)]
pub(super) enum MemberRequest {
    Page(page::PageQuery),
    Change,
}
