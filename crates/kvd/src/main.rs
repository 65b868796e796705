//! The `kvd` binary. Its commands are in the package `kvd-daemon`, which is optimised for size. This crate cannot be, because
//! its optimisation level also applies to link-time optimisation of the request path.

#[global_allocator]
static ALLOCATOR: kvd_alloc::Jemalloc = kvd_alloc::Jemalloc;

fn main() -> std::process::ExitCode {
    kvd_alloc::keep_pages_mapped();
    kvd::main()
}
