//! The messages of the commands that carry function libraries.

pub(super) fn count_of_libraries(count: usize) -> String {
    format!("{count} function {}", if count == 1 { "library" } else { "libraries" })
}
