//! Safe wrappers for the parts of jemalloc's `mallctl` interface that bound the resident memory.

use std::any::Any;
use std::ffi::{CStr, c_uint};
use std::marker::PhantomData;
use std::ptr;

use tikv_jemalloc_sys::{mallctlbymib, mallctlnametomib};

/// A slab is sparse if more than its blocks divided by this number are free.
const FREE_SHARE: usize = 32;

/// One of jemalloc's controls, which takes an `Input` and returns an `Output`. Either can be `()`.
pub(crate) struct Control<Input, Output> {
    path: [usize; 4],
    path_len: usize,
    types: PhantomData<fn(Input) -> Output>,
}

impl<Input, Output: Default> Control<Input, Output> {
    /// Looks up a control. In a name, the arena number 4096 means all arenas.
    pub(crate) fn named(name: &CStr) -> Self {
        let mut path = [0; 4];
        let mut path_len = path.len();
        // SAFETY: the name is a C string, and `path` has `path_len` elements.
        let status = unsafe { mallctlnametomib(name.as_ptr(), path.as_mut_ptr(), &mut path_len) };
        assert_eq!(status, 0, "jemalloc has the control {name:?}");
        Control { path, path_len, types: PhantomData }
    }

    /// Calls the control, and returns `None` if it rejects the input.
    fn try_call(&self, mut input: Input) -> Option<Output> {
        let mut output = Output::default();
        let mut output_len = size_of::<Output>();
        let input_len = size_of::<Input>();
        let input_pointer = if input_len == 0 { ptr::null_mut() } else { (&raw mut input).cast() };
        let output_pointer = if output_len == 0 { ptr::null_mut() } else { (&raw mut output).cast() };
        let len_pointer = if output_len == 0 { ptr::null_mut() } else { &raw mut output_len };

        // SAFETY: jemalloc checks both lengths against the control's types. This crate reads only integers and addresses, and
        // passes only the addresses of live objects.
        let status = unsafe {
            mallctlbymib(self.path.as_ptr(), self.path_len, output_pointer, len_pointer, input_pointer, input_len)
        };
        (status == 0).then_some(output)
    }

    pub(crate) fn call(&self, input: Input) -> Output {
        self.try_call(input).expect("the control accepts all values of its types")
    }
}

pub(crate) fn read(name: &CStr) -> u64 {
    Control::<(), usize>::named(name).call(()) as u64
}

fn write<Input>(name: &CStr, input: Input) {
    Control::<Input, ()>::named(name).call(input);
}

/// The allocator's memory, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    /// The blocks that are in use or in a thread's cache.
    pub allocated: u64,
    /// The free blocks in slabs that are partly in use.
    pub fragmented: u64,
    /// The free pages that have not been returned to the operating system yet.
    pub unused: u64,
    /// The sum of the other fields and the allocator's own data.
    pub total: u64,
}

impl Usage {
    /// Adds up the statistics of all arenas, which takes tens of microseconds for each.
    pub fn measure() -> Usage {
        write(c"epoch", 1_u64);

        let allocated = read(c"stats.allocated");
        Usage {
            allocated,
            fragmented: read(c"stats.active").saturating_sub(allocated),
            unused: read(c"stats.arenas.4096.pdirty") * read(c"arenas.page"),
            total: read(c"stats.resident"),
        }
    }
}

/// Returns the pages that have been free for about a second to the operating system. Call this periodically, because jemalloc
/// itself does so only while it allocates.
pub fn release_long_unused() {
    write(c"arena.4096.decay", ());
}

/// Returns all free pages to the operating system.
pub fn release_all_unused() {
    write(c"arena.4096.purge", ());
}

/// Frees the blocks that jemalloc has cached for the current thread, which keep their slabs allocated.
pub fn flush_thread_cache() {
    // The call fails only on a thread that has no cache.
    Control::<(), ()>::named(c"thread.tcache.flush").try_call(());
}

/// Selects the blocks that the current thread should copy and free, so that their slabs become empty.
///
/// An arena allocates from its oldest slab that has a free block. Copies within the same arena therefore fill the old slabs and
/// empty the others, without using new pages.
pub struct Relocator {
    arena_of_block: Control<*const u8, c_uint>,
    /// Returns the number of free blocks, the number of all blocks and the size of a block's slab.
    slab_of_block: Control<*const u8, [usize; 3]>,
    set_thread_arena: Control<c_uint, ()>,
    thread_arena: Option<c_uint>,
    same_thread: PhantomData<*const ()>,
}

impl Relocator {
    /// Permanently disables the current thread's cache, because the cache would reuse the blocks that were just freed.
    pub fn for_this_thread() -> Relocator {
        write(c"thread.tcache.enabled", false);
        Relocator {
            arena_of_block: Control::named(c"arenas.lookup"),
            slab_of_block: Control::named(c"experimental.utilization.batch_query"),
            set_thread_arena: Control::named(c"thread.arena"),
            thread_arena: None,
            same_thread: PhantomData,
        }
    }

    /// Returns whether the block that contains `object` is in a sparse slab. If so, this thread's next allocations come from the
    /// block's arena.
    pub fn should_move(&mut self, object: &dyn Any) -> bool {
        let address = ptr::from_ref(object).cast::<u8>();
        // Only this control accepts an address that jemalloc has not allocated.
        let Some(arena) = self.arena_of_block.try_call(address) else { return false };
        let [free_blocks, all_blocks, _] = self.slab_of_block.call(address);
        if free_blocks * FREE_SHARE <= all_blocks {
            return false;
        }

        if self.thread_arena.replace(arena) != Some(arena) {
            self.set_thread_arena.call(arena);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use std::env;
    use std::process::Command;

    use super::*;

    #[test]
    fn jemalloc_uses_the_options() {
        assert_eq!(read(c"opt.dirty_decay_ms"), 1_000);
        assert_eq!(read(c"opt.tcache_max"), 16_384);
    }

    /// jemalloc ignores the options that it has removed without a warning, and some options have no control to read them back.
    /// With `confirm_conf`, it prints each option that it accepts at startup.
    #[test]
    fn jemalloc_ignores_no_option() {
        let mut test = Command::new(env::current_exe().unwrap());
        test.arg("jemalloc_uses_the_options").env("_RJEM_MALLOC_CONF", "confirm_conf:true");
        let printed = String::from_utf8(test.output().unwrap().stderr).unwrap();

        for option in crate::OPTIONS_TEXT.trim_end_matches('\0').split(',') {
            assert!(printed.contains(&format!("Set conf value: {option}\n")), "jemalloc ignores {option}:\n{printed}");
        }
    }

    #[test]
    fn the_store_counts_the_sizes_that_jemalloc_hands_out() {
        for bytes in 9..1_200_000 {
            // SAFETY: the size is not 0.
            assert_eq!(kvd_tree::allocated_bytes(bytes), unsafe { tikv_jemalloc_sys::nallocx(bytes, 0) }, "{bytes}");
        }
    }

    #[test]
    fn objects_outside_the_heap_do_not_move() {
        let on_stack = 0_u64;
        assert!(!Relocator::for_this_thread().should_move(&on_stack));
    }
}
