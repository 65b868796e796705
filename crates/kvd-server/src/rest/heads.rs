//! A worker's preformatted response headers.

use std::cell::RefCell;
use std::time::SystemTime;

use http::HeaderValue;
use kvd_rest::plain_get::HeadWriter;
use kvd_store::Store;
use tokio::time::Instant;

#[derive(Default)]
pub(super) struct CurrentHeads(RefCell<Option<(Instant, HeadWriter)>>);

impl CurrentHeads {
    /// Calls `see` with the cached headers, rebuilding them if `now` has changed. The coarse connection clock advances
    /// at least once a second, so the `Date` header stays current without a clock read per request.
    pub(super) fn see<T>(&self, store: &Store, now: Instant, see: impl FnOnce(&HeadWriter) -> T) -> T {
        let mut heads = self.0.borrow_mut();
        match &*heads {
            Some((as_of, heads)) if *as_of == now => see(heads),
            _ => {
                let date = HeaderValue::try_from(httpdate::fmt_http_date(SystemTime::now()));
                let date = date.expect("an HTTP date is a valid header value");
                see(&heads.insert((now, HeadWriter::new(store.epoch(), date))).1)
            }
        }
    }
}
