//! A fast path for the instruction hook, which interrupts a script every few instructions.
//!
//! Entering mlua's hook takes longer than those instructions. This hook only charges the steps, and calls mlua's hook when a
//! check of the deadline or a garbage collection is due.

use std::cell::Cell;
use std::ptr;
use std::sync::OnceLock;

use mlua::{Lua, ffi};

use crate::limits::Limits;

/// The C function of mlua's global hook, which is the same for all states.
static MLUA_HOOK: OnceLock<ffi::lua_Hook> = OnceLock::new();

thread_local! {
    /// The limits of the run on this thread, or null.
    static RUNNING: Cell<*const Limits> = const { Cell::new(ptr::null()) };
}

/// Puts the fast path in front of the global hook of `lua`. Coroutines inherit it.
pub(crate) fn install(lua: &Lua) -> mlua::Result<()> {
    // SAFETY: these calls only read and write fields of the running thread, which is the main one.
    unsafe {
        lua.exec_raw((), |state| {
            if let Some(mlua_hook) = ffi::lua_gethook(state) {
                MLUA_HOOK.get_or_init(|| mlua_hook);
                ffi::lua_sethook(state, Some(hook), ffi::LUA_MASKCOUNT, ffi::lua_gethookcount(state));
            }
        })
    }
}

/// Lets the hook charge `limits` while `run` runs the code of their state.
pub(crate) fn with_fast_path<T>(limits: &Limits, run: impl FnOnce() -> T) -> T {
    struct Restore(*const Limits);

    impl Drop for Restore {
        fn drop(&mut self) {
            RUNNING.set(self.0);
        }
    }

    let _restore = Restore(RUNNING.replace(limits));
    run()
}

/// The hook. Its frame owns nothing, so the errors that mlua's hook raises may cross it.
///
/// # Safety
///
/// Only Lua may call this, as the hook of a state that has passed [`install`].
// SAFETY: only `install` passes this to Lua.
unsafe extern "C-unwind" fn hook(state: *mut ffi::lua_State, event: *mut ffi::lua_Debug) {
    // SAFETY: `with_fast_path` borrows the limits for as long as the pointer is set. Counting memory changes nothing, and mlua's
    // hook gets the arguments that Lua would have passed to it.
    unsafe {
        // Lua rounds down to whole kibibytes.
        let used_bytes = (ffi::lua_gc(state, ffi::LUA_GCCOUNT, 0) as usize + 1) << 10;
        let is_charged = RUNNING.get().as_ref().is_some_and(|limits| limits.try_charge_hook(used_bytes));
        if let Some(mlua_hook) = MLUA_HOOK.get().filter(|_| !is_charged) {
            mlua_hook(state, event);
        }
    }
}
