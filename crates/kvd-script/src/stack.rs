//! Direct access to Lua's stack, for a script's entry and the functions that nearly every script calls. mlua creates a
//! handle for each string and table, which costs more than the work of these functions, and it has only 8,000 handles.
//!
//! # Invariants
//!
//! Lua raises errors with `longjmp`, which runs no destructors.
//!
//! 1. **No Lua error crosses a Rust frame that owns anything.** Only [`trampoline`] raises errors, after the function's body
//!    has returned. Exceeding the time or memory limit is an ordinary [`Fault`] until then. The methods of [`Stack`] never raise:
//!    - They call no metamethod and convert no number to a string. The automatic collector is off, so no finalizer runs.
//!    - They check the memory limit before they allocate, and lift mlua's limit, so that its allocator cannot fail. They restore
//!      it before anything else can allocate: a call of mlua or of Lua code, a larger stack, or the end of the frame.
//!    - They reject the table keys and table sizes for which Lua would raise an error.
//!    - They grow the stack with `lua_checkstack`, which reports failure in the Lua that mlua bundles.
//! 2. **No panic crosses a C frame.** It is caught, and resumed inside an mlua function.
//! 3. **Arguments are never popped or replaced** while a [`Stack`] exists. Lua does not move strings, so they can be borrowed.
//! 4. **`Stack::height` is the top of Lua's stack**, and every push first reserves its slot. Calls of mlua in between, such as
//!    a garbage collection, leave the stack as they found it.

use std::any::Any;
use std::cell::Cell;
use std::ffi::{CStr, c_int};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::rc::Rc;

use mlua::{Function, LightUserData, Lua, LuaString, MultiValue, RegistryKey, Table, Value, WeakLua, ffi};

use crate::context::Context;
use crate::fault::{Fault, Outcome, fail};
use crate::limits::{Limits, SLOT_BYTES};
use crate::run::Failure;

/// The size of an empty table.
const TABLE_BYTES: usize = 64;
/// The size of an entry in a table's hash part.
const NODE_BYTES: usize = 40;
/// The largest hash part. Lua raises an error for a larger one.
const NODES_MAX: usize = 1 << 26;
/// The most upvalues that Lua allows a function.
const UPVALUES_MAX: c_int = 60;

/// The stack frame of one call. Its arguments are numbered from 1.
pub(crate) struct Stack<'a> {
    pub(crate) lua: &'a Lua,
    pub(crate) limits: &'a Limits,
    state: *mut ffi::lua_State,
    /// The number of values that the frame started with.
    count: c_int,
    height: Cell<c_int>,
    /// mlua's memory limit, while it is lifted.
    lifted_limit: Cell<Option<usize>>,
}

impl Drop for Stack<'_> {
    fn drop(&mut self) {
        self.restore_limit();
    }
}

/// An argument of a call.
#[derive(Clone, Copy)]
pub(crate) enum Argument<'a> {
    Missing,
    Nil,
    Number(f64),
    String(&'a [u8]),
    Other,
}

/// How a function ends.
#[derive(Clone, Copy)]
pub(crate) enum Exit {
    /// Return all pushed values.
    Return,
    /// Raise the last pushed value as an error.
    Raise,
}

impl<'a> Stack<'a> {
    /// # Safety
    ///
    /// `state` must be the running thread of `lua`, with `LUA_MINSTACK` free slots. The frame must outlive the result.
    unsafe fn new(lua: &'a Lua, limits: &'a Limits, state: *mut ffi::lua_State) -> Stack<'a> {
        // SAFETY: the caller guarantees that the state is valid.
        let count = unsafe { ffi::lua_gettop(state) };
        Stack { lua, limits, state, count, height: Cell::new(count), lifted_limit: Cell::new(None) }
    }

    pub(crate) fn count(&self) -> usize {
        self.count as usize
    }

    /// Returns the stack index and the type of an argument. The index is valid unless the type is `LUA_TNONE`.
    fn locate(&self, at: usize) -> (c_int, c_int) {
        if !(1..=self.count()).contains(&at) {
            return (0, ffi::LUA_TNONE);
        }
        // SAFETY: the index is that of an argument.
        (at as c_int, unsafe { ffi::lua_type(self.state, at as c_int) })
    }

    pub(crate) fn argument(&self, at: usize) -> Argument<'_> {
        match self.locate(at) {
            (_, ffi::LUA_TNONE) => Argument::Missing,
            (_, ffi::LUA_TNIL) => Argument::Nil,
            // SAFETY: the index is valid.
            (index, ffi::LUA_TNUMBER) => Argument::Number(unsafe { ffi::lua_tonumber(self.state, index) }),
            // SAFETY: the value is a string. It outlives `self` by invariant 3.
            (index, ffi::LUA_TSTRING) => Argument::String(unsafe { self.string_at(index) }),
            _ => Argument::Other,
        }
    }

    /// # Safety
    ///
    /// The value at `index` must be a string, and must stay on the stack while the result is in use.
    unsafe fn string_at(&self, index: c_int) -> &[u8] {
        let mut len = 0;
        // SAFETY: the value is a string, so Lua converts nothing. The caller keeps it alive.
        unsafe {
            let bytes = ffi::lua_tolstring(self.state, index, &mut len);
            std::slice::from_raw_parts(bytes.cast(), len)
        }
    }

    /// Returns the name of an argument's type, or `no value`.
    pub(crate) fn type_name(&self, at: usize) -> &'static CStr {
        // SAFETY: Lua has a static name for each type, including `LUA_TNONE`.
        unsafe { CStr::from_ptr(ffi::lua_typename(self.state, self.locate(at).1)) }
    }

    /// Converts a string argument to a number with Lua's parser.
    pub(crate) fn coerce_string(&self, at: usize) -> Option<f64> {
        let (index, ffi::LUA_TSTRING) = self.locate(at) else { return None };
        let mut is_number = 0;
        // SAFETY: the index is valid, and the conversion neither allocates nor changes the argument.
        let number = unsafe { ffi::lua_tonumberx(self.state, index, &mut is_number) };
        (is_number != 0).then_some(number)
    }

    /// Returns the length of an argument that is a table.
    pub(crate) fn table_len(&self, at: usize) -> Option<usize> {
        let (index, ffi::LUA_TTABLE) = self.locate(at) else { return None };
        // SAFETY: the index is valid, and the length of a table involves no metamethod.
        Some(unsafe { ffi::lua_objlen(self.state, index) })
    }

    /// Makes room for one more value.
    #[inline]
    fn reserve(&self) -> Outcome<()> {
        if self.height.get() < self.count + ffi::LUA_MINSTACK {
            return Ok(());
        }

        self.restore_limit();
        // SAFETY: the state is valid, and `lua_checkstack` does not raise errors (invariant 1).
        if unsafe { ffi::lua_checkstack(self.state, 1) } != 0 {
            Ok(())
        } else {
            Err(self.limits.abort_for_stack(self.lua))
        }
    }

    /// Reserves a slot, and calls `push`, which must add exactly one value without allocating.
    #[inline]
    fn push(&self, push: impl FnOnce(*mut ffi::lua_State)) -> Outcome<()> {
        self.reserve()?;
        push(self.state);
        self.height.set(self.height.get() + 1);
        Ok(())
    }

    /// Calls `allocate` without a memory limit, so that Lua cannot raise a memory error in it. It must change the number of
    /// values by `change`. The limit stays lifted, because further allocations usually follow.
    #[inline]
    fn allocate(&self, change: c_int, allocate: impl FnOnce(*mut ffi::lua_State)) -> Outcome<()> {
        if self.lifted_limit.get().is_none() {
            self.lifted_limit.set(Some(self.lua.set_memory_limit(0)?));
        }

        allocate(self.state);
        self.height.set(self.height.get() + change);
        Ok(())
    }

    #[inline]
    fn restore_limit(&self) {
        if let Some(limit) = self.lifted_limit.take() {
            self.lua.set_memory_limit(limit).expect("a limit that could be lifted can be set");
        }
    }

    /// Aborts the run unless `bytes` more bytes fit in the memory limit.
    fn check_memory(&self, bytes: usize) -> Outcome<()> {
        let fits = self.lua.used_memory().saturating_add(bytes) <= self.limits.state_bytes_max();
        if fits { Ok(()) } else { Err(self.limits.abort(Failure::Memory)) }
    }

    pub(crate) fn push_nil(&self) -> Outcome<()> {
        // SAFETY: the slot is reserved.
        self.push(|state| unsafe { ffi::lua_pushnil(state) })
    }

    pub(crate) fn push_boolean(&self, truth: bool) -> Outcome<()> {
        // SAFETY: the slot is reserved.
        self.push(|state| unsafe { ffi::lua_pushboolean(state, truth.into()) })
    }

    pub(crate) fn push_number(&self, number: f64) -> Outcome<()> {
        // SAFETY: the slot is reserved.
        self.push(|state| unsafe { ffi::lua_pushnumber(state, number) })
    }

    /// Pushes an element of the argument at `at`, which must be a table. This bypasses its metatable.
    pub(crate) fn push_element(&self, at: usize, key: f64) -> Outcome<()> {
        let (index, ffi::LUA_TTABLE) = self.locate(at) else { unreachable!("the caller has checked the type") };
        self.push_number(key)?;
        // SAFETY: the index is that of a table. The element replaces the key, and a raw read cannot fail.
        unsafe { ffi::lua_rawget_(self.state, index) };
        Ok(())
    }

    pub(crate) fn push_string(&self, bytes: &[u8]) -> Outcome<()> {
        self.limits.spend(bytes.len())?;
        if self.limits.fits_easily(self.lua, bytes.len()) {
            return self.push_fitting_string(bytes);
        }

        self.restore_limit();
        self.limits.collect_if_needed(self.lua, bytes.len())?;
        if !self.limits.has_headroom(self.lua, bytes.len()) {
            // Only Lua knows whether it has this string already, and whether its table of strings must grow. Create the
            // string under the limit, so that the push finds it and allocates nothing.
            self.lua.create_string(bytes)?;
        }
        self.push_fitting_string(bytes)
    }

    /// Pushes a string that is known to fit in the memory limit.
    fn push_fitting_string(&self, bytes: &[u8]) -> Outcome<()> {
        self.reserve()?;
        // SAFETY: the slot is reserved, the allocation cannot fail, and Lua copies the bytes.
        self.allocate(1, |state| unsafe { ffi::lua_pushlstring_(state, bytes.as_ptr().cast(), bytes.len()) })
    }

    /// Pushes a table with room for `len` elements and `fields` other entries, and returns its stack index.
    fn push_new_table(&self, len: usize, fields: u8) -> Outcome<c_int> {
        let slots = c_int::try_from(len).map_err(|_| self.limits.abort(Failure::Memory))?;
        self.reserve()?;
        self.check_memory(TABLE_BYTES + len * SLOT_BYTES + usize::from(fields) * NODE_BYTES)?;

        // SAFETY: the slot is reserved, the sizes are within Lua's bounds, and the allocation cannot fail.
        self.allocate(1, |state| unsafe { ffi::lua_createtable(state, slots, fields.into()) })?;
        Ok(self.height.get())
    }

    /// Pushes an array. `push_next` must push one element each time.
    pub(crate) fn push_array(&self, len: usize, mut push_next: impl FnMut(usize) -> Outcome<()>) -> Outcome<()> {
        let table = self.push_new_table(len, 0)?;
        for index in 0..len {
            push_next(index)?;
            assert_eq!(self.height.get(), table + 1, "expected one element");

            // SAFETY: the element is above the table, whose array part has a slot for it, so nothing is allocated.
            unsafe { ffi::lua_rawseti_(self.state, table, index as c_int + 1) };
            self.height.set(table);
        }
        Ok(())
    }

    /// Pushes a table with `count` entries. `push_next` must push a key and then a value each time.
    pub(crate) fn push_table(&self, count: usize, mut push_next: impl FnMut(usize) -> Outcome<()>) -> Outcome<()> {
        if count > NODES_MAX {
            return Err(self.limits.abort(Failure::Memory));
        }

        // A larger table grows step by step, because its initial size would change the order of iteration.
        let table = self.push_new_table(0, count.min(1) as u8)?;
        for index in 0..count {
            push_next(index)?;
            if index.is_power_of_two() {
                // The table is full, so this entry doubles it.
                self.check_memory(2 * index * NODE_BYTES)?;
            }
            self.set_entry(table)?;
        }
        Ok(())
    }

    /// Pops a key and a value into the table below them. That table must have fewer than [`NODES_MAX`] entries.
    fn set_entry(&self, table: c_int) -> Outcome<()> {
        assert_eq!(self.height.get(), table + 2, "expected a key and a value");

        // SAFETY: the key's index is valid. Lua's comparison is false only for NaN.
        match unsafe { (ffi::lua_type(self.state, -2), ffi::lua_rawequal(self.state, -2, -2)) } {
            (ffi::LUA_TNIL, _) => return fail("table index is nil"),
            (_, 0) => return fail("table index is NaN"),
            _ => {}
        }

        // SAFETY: callers pass the index of a table that can grow. The key is valid, and the allocation cannot fail.
        self.allocate(-2, |state| unsafe { ffi::lua_rawset(state, table) })
    }
}

type Body = Box<dyn Fn(&Stack<'_>) -> Outcome<Exit>>;

/// The Rust side of a Lua function that works on the stack.
struct Native {
    body: Body,
    lua: WeakLua,
    context: Rc<Context>,
    /// The fault or the panic of the last call, until it is thrown.
    failure: Cell<Option<Result<Fault, Box<dyn Any + Send>>>>,
}

/// Wraps `body` in a Lua function.
pub(crate) fn function(lua: &Lua, context: &Rc<Context>, body: Body) -> mlua::Result<Function> {
    let native = Rc::new(Native { body, lua: lua.weak(), context: Rc::clone(context), failure: Cell::new(None) });
    let pointer = LightUserData(Rc::as_ptr(&native).cast_mut().cast());
    // This function owns `native`. It throws failures in the same way as all other Rust functions.
    let throw = lua.create_function(move |lua, ()| -> mlua::Result<()> {
        match native.failure.take().expect("only a failed call throws") {
            Ok(fault) => Err(native.context.throw(lua, fault, 1)),
            Err(panic) => resume_unwind(panic),
        }
    })?;

    // SAFETY: mlua protects the closure, which owns nothing. The two values are the upvalues that `trampoline` expects.
    unsafe { lua.exec_raw((pointer, throw), |state| ffi::lua_pushcclosure(state, trampoline, 2)) }
}

/// The C function behind each [`function`]. Its frame owns nothing, so Lua errors may cross it.
///
/// # Safety
///
/// Only Lua may call this, as a closure whose upvalues are a pointer to a [`Native`] and the function that owns it.
// SAFETY: only `function` passes this to Lua, with those upvalues.
unsafe extern "C-unwind" fn trampoline(state: *mut ffi::lua_State) -> c_int {
    // SAFETY: the running closure keeps the owner of `native` alive, and scripts cannot reach upvalues. Lua gives a C function
    // `LUA_MINSTACK` free slots. `Native::call` has dropped all its values before an error is raised.
    unsafe {
        let native = &*ffi::lua_touserdata(state, ffi::lua_upvalueindex(1)).cast::<Native>();
        match native.call(state) {
            Some((Exit::Return, results)) => results,
            Some((Exit::Raise, _)) => ffi::lua_error(state),
            None => {
                ffi::lua_settop(state, 0);
                ffi::lua_pushvalue(state, ffi::lua_upvalueindex(2));
                ffi::lua_call(state, 0, 0);
                0
            }
        }
    }
}

impl Native {
    /// Runs the body, and returns its exit and the number of pushed values. Returns `None` if it has stored a failure.
    ///
    /// # Safety
    ///
    /// `state` must have just entered this function's [`trampoline`].
    #[inline(never)]
    unsafe fn call(&self, state: *mut ffi::lua_State) -> Option<(Exit, c_int)> {
        let result = catch_unwind(AssertUnwindSafe(|| {
            let lua = self.lua.upgrade();
            // SAFETY: the caller guarantees a new frame of a C function.
            let stack = unsafe { Stack::new(&lua, &self.context.limits, state) };
            stack.limits.spend_values(1 + stack.count())?;

            let exit = (self.body)(&stack)?;
            let pushed = stack.height.get() - stack.count;
            assert!(pushed > 0 || matches!(exit, Exit::Return), "expected an error value");
            Ok((exit, pushed))
        }));

        match result {
            Ok(Ok(done)) => return Some(done),
            Ok(Err(fault)) => self.failure.set(Some(Ok(fault))),
            Err(panic) => self.failure.set(Some(Err(panic))),
        }
        None
    }
}

/// Returns the upvalues of a Lua function. Those of a C function are omitted, because scripts cannot change them.
pub(crate) fn upvalues(lua: &Lua, function: &Function) -> mlua::Result<MultiValue> {
    // SAFETY: mlua protects the closure, which owns nothing. The function is its only argument, and each slot is reserved.
    unsafe {
        lua.exec_raw(function, |state| {
            if ffi::lua_iscfunction(state, 1) == 0 {
                ffi::luaL_checkstack(state, UPVALUES_MAX, c"too many upvalues".as_ptr());
                let mut number = 1;
                while !ffi::lua_getupvalue(state, 1, number).is_null() {
                    number += 1;
                }
            }
            ffi::lua_remove(state, 1);
        })
    }
}

/// The start of a script's run.
pub(crate) struct Entry<'a> {
    pub(crate) script: &'a RegistryKey,
    /// The function that sees an uncaught error before the stack is unwound.
    pub(crate) handler: &'a Function,
    /// The real globals table, which receives the inputs. Without it, the inputs become the arguments of the call.
    pub(crate) globals: Option<&'a Table>,
    /// The arrays of strings for the script, with their global names. They must be known to fit in the memory limit.
    pub(crate) inputs: [(&'a LuaString, &'a [&'a [u8]]); 2],
}

/// How a script's run has ended.
pub(crate) enum Ending {
    /// The script has returned a string, which has been written.
    Written,
    Returned(Value),
    /// The script has not caught this error.
    Raised(Value),
}

impl Entry<'_> {
    /// Runs the script with its inputs. If its first result is a string, `write_string` receives it, which saves a handle.
    pub(crate) fn run(
        &self,
        lua: &Lua,
        limits: &Limits,
        write_string: impl FnOnce(&[u8]) -> Outcome<()>,
    ) -> Outcome<Ending> {
        lua.exec_raw_lua(|raw| {
            let state = raw.state();
            // SAFETY: this is mlua's running thread, and the slots are reserved before the frame is used.
            let stack = unsafe {
                if ffi::lua_checkstack(state, ffi::LUA_MINSTACK) == 0 {
                    return Err(limits.abort_for_stack(lua));
                }
                Stack::new(lua, limits, state)
            };

            // SAFETY: the slots are reserved, and pushing an existing value allocates nothing. `lua_pcall` catches all errors
            // of the script, and replaces it and its arguments with one value, which stays on the stack while it is written.
            let run = || unsafe {
                raw.push(self.handler)?;
                stack.height.set(stack.count + 2);
                let arguments = if let Some(globals) = self.globals {
                    raw.push(globals)?;
                    for (name, strings) in self.inputs {
                        raw.push(name)?;
                        stack.height.set(stack.count + 3);
                        push_input(&stack, strings)?;
                        stack.set_entry(stack.count + 2)?;
                    }
                    raw.push(self.script)?;
                    0
                } else {
                    raw.push(self.script)?;
                    self.inputs.iter().try_for_each(|(_, strings)| push_input(&stack, strings))?;
                    self.inputs.len() as c_int
                };

                stack.restore_limit();
                if ffi::lua_pcall(state, arguments, 1, stack.count + 1) != ffi::LUA_OK {
                    Ok(Ending::Raised(raw.pop()?))
                } else if ffi::lua_type(state, -1) == ffi::LUA_TSTRING {
                    write_string(stack.string_at(-1)).map(|()| Ending::Written)
                } else {
                    Ok(Ending::Returned(raw.pop()?))
                }
            };
            let outcome = run();

            // SAFETY: this pops only the values that were pushed above.
            unsafe { ffi::lua_settop(state, stack.count) };
            outcome
        })
    }
}

/// Pushes an array of strings that is known to fit in the memory limit.
fn push_input(stack: &Stack<'_>, strings: &[&[u8]]) -> Outcome<()> {
    stack.push_array(strings.len(), |index| {
        stack.limits.spend_values(1)?;
        stack.limits.spend(strings[index].len())?;
        stack.push_fitting_string(strings[index])
    })
}
