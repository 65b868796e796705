//! The `kvd` binary. Its commands are in the package `kvd-commands`, which is optimised for size. This crate cannot be, because
//! its optimisation level also applies to link-time optimisation of the request path.

#[global_allocator]
static ALLOCATOR: kvd_alloc::Mimalloc = kvd_alloc::Mimalloc;

fn main() -> std::process::ExitCode {
    kvd::main()
}
