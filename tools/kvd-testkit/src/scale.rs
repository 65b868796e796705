//! Chooses the size of randomised and large tests. `make test` runs them at a tenth of their size, and `make test-full`
//! at full size.

use std::ops::Div;

/// Returns `full` if `KVD_TEST_FULL` is set, and a tenth of it otherwise.
pub fn scaled<N: Div<Output = N> + From<u8>>(full: N) -> N {
    if std::env::var_os("KVD_TEST_FULL").is_some() { full } else { full / N::from(10) }
}
