//! Keeps the number of memory mappings small where jemalloc believes that the kernel does not overcommit memory.
//!
//! jemalloc believes that if `/proc/sys/vm/overcommit_memory` holds 2 or is unreadable, as under systemd's `ProcSubset=pid`. It
//! then *decommits* free pages by mapping inaccessible pages over them. Each gap between live blocks costs two mappings, and at
//! `vm.max_map_count` mappings every allocation fails. The new mappings also lose the advice to use huge pages.
//!
//! The *extent hooks* in this module make jemalloc behave as it does with overcommit. It maps accessible memory, never
//! decommits it, and returns free pages to the operating system with `madvise`.

use std::ffi::{CString, c_uint, c_void};
use std::fs;
use std::sync::OnceLock;

use tikv_jemalloc_sys::{c_bool, dallocx, extent_alloc_t, extent_hooks_t, mallocx};

use crate::control::{Control, read};

/// jemalloc's own function for mapping memory.
static DEFAULT_ALLOC: OnceLock<extent_alloc_t> = OnceLock::new();

/// Installs the hooks in all arenas, if jemalloc would otherwise decommit pages. Call this before other threads start.
pub fn keep_pages_mapped() {
    let Some(path) = kvd_platform::kernel_path("/proc/sys/vm/overcommit_memory") else { return };
    let overcommits = fs::read(path).is_ok_and(|mode| matches!(mode.first(), Some(b'0' | b'1')));
    if !overcommits {
        install_hooks();
    }
}

fn install_hooks() {
    let default_address = read(c"arena.0.extent_hooks") as usize;
    // SAFETY: the control returns the address of the arena's hooks, which live as long as the process.
    let default_hooks = unsafe { *std::ptr::with_exposed_provenance::<extent_hooks_t>(default_address) };
    if DEFAULT_ALLOC.set(default_hooks.alloc.expect("an arena can map memory")).is_err() {
        // An earlier call has installed the hooks.
        return;
    }

    // Without `dalloc`, jemalloc retains free address ranges, as it does by default.
    let hooks = extent_hooks_t { alloc: Some(map_accessible), dalloc: None, decommit: None, ..default_hooks };
    let hooks: *const extent_hooks_t = Box::leak(Box::new(hooks));

    // Setting the hooks creates an ordinary arena, but the arena for huge blocks exists only after its first allocation.
    let huge_bytes = read(c"opt.oversize_threshold") as usize;
    // SAFETY: the size is not 0, and the block is freed once.
    unsafe {
        let block = mallocx(huge_bytes.max(1), 0);
        if !block.is_null() {
            dallocx(block, 0);
        }
    }

    for arena in 0..Control::<(), c_uint>::named(c"arenas.narenas").call(()) {
        let name = CString::new(format!("arena.{arena}.extent_hooks")).expect("the name has no null byte");
        Control::<*const extent_hooks_t, ()>::named(&name).call(hooks);
    }
}

/// Maps memory as jemalloc's own hook does, but makes all of it accessible at once.
// SAFETY: only jemalloc calls this function, with the arguments of an allocation hook.
unsafe extern "C" fn map_accessible(
    hooks: *mut extent_hooks_t,
    address: *mut c_void,
    bytes: usize,
    alignment: usize,
    is_zeroed: *mut c_bool,
    is_committed: *mut c_bool,
    arena: c_uint,
) -> *mut c_void {
    let default_alloc = DEFAULT_ALLOC.get().expect("the default is saved before the hooks are installed");
    // SAFETY: jemalloc passes valid arguments for this kind of hook, and allows a hook to commit memory without being asked to.
    unsafe {
        is_committed.write(true);
        default_alloc(hooks, address, bytes, alignment, is_zeroed, is_committed, arena)
    }
}
