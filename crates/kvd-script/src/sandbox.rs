//! Sets up the globals visible to scripts. Every table that outlives a run is hidden behind an empty proxy that rejects
//! writes, so a script cannot leave state behind for the next one.

use std::cell::RefCell;
use std::rc::Rc;

use mlua::{Function, Lua, LuaString, Table, Value};

use crate::context::{Context, OWN_CHUNK, READ_ONLY};
use crate::convert::Fields;
use crate::fault::{Outcome, fail};
use crate::library;
use crate::native::{self, Call, Text};
use crate::run::Host;

const LIBRARIES: &str = "bit cjson cmsgpack coroutine math os redis string struct table";
const OTHER_GLOBALS: &str = "_VERSION assert collectgarbage error gcinfo getmetatable ipairs next pairs pcall rawequal \
                             rawget rawset select setmetatable tonumber tostring type unpack xpcall";

/// Turns a new Lua state into a sandbox. Returns the real globals table, which scripts see only through a proxy.
pub(crate) fn build(
    lua: &Lua,
    context: &Rc<Context>,
    fields: &Rc<Fields>,
    host: &Rc<RefCell<dyn Host>>,
) -> mlua::Result<Table> {
    let caught = native::function(lua, context, Box::new(|call| call.context.caught(call.lua, call.value(1).clone())))?;
    lua.load(include_str!("sandbox.lua")).set_name(OWN_CHUNK).call::<()>(caught)?;
    library::install(lua, context, fields, host)?;

    let stock_globals = lua.globals();
    let globals = strict_table(lua, context)?;
    for name in LIBRARIES.split(' ') {
        globals.raw_set(name, protect(lua, context, &stock_globals.raw_get(name)?)?)?;
    }
    // Scripts for Valkey know the library under this name.
    globals.raw_set("server", globals.raw_get::<Table>("redis")?)?;
    for name in OTHER_GLOBALS.split(' ') {
        globals.raw_set(name, stock_globals.raw_get::<Value>(name)?)?;
    }

    let string_metatable = lua.type_metatable::<LuaString>().expect("the string library has set a metatable");
    let visible_metatable = lua.create_table_from([("__index", globals.raw_get::<Table>("string")?)])?;
    string_metatable.raw_set("__metatable", protect(lua, context, &visible_metatable)?)?;

    let proxy = protect(lua, context, &globals)?;
    globals.raw_set("_G", &proxy)?;
    lua.set_globals(proxy)?;
    Ok(globals)
}

/// Returns a read-only proxy for `table`, which functions such as `pairs` see through.
pub(crate) fn protect(lua: &Lua, context: &Rc<Context>, table: &Table) -> mlua::Result<Table> {
    let (proxy, _) = read_only_view(lua, context, table)?;
    context.proxies.raw_set(&proxy, table)?;
    Ok(proxy)
}

/// Returns an empty table that reads from `table` and rejects writes, and its metatable.
pub(crate) fn read_only_view(lua: &Lua, context: &Rc<Context>, table: &Table) -> mlua::Result<(Table, Table)> {
    let refuse: Function = native::function(lua, context, Box::new(|_| fail::<()>(READ_ONLY)))?;
    let metatable = lua.create_table()?;
    metatable.raw_set("__index", table)?;
    metatable.raw_set("__newindex", refuse)?;
    metatable.raw_set("__metatable", false)?;

    let view = lua.create_table()?;
    view.set_metatable(Some(metatable.clone()))?;
    Ok((view, metatable))
}

/// Returns an empty table that raises an error when a missing name is read.
pub(crate) fn strict_table(lua: &Lua, context: &Rc<Context>) -> mlua::Result<Table> {
    let unknown = native::function(lua, context, Box::new(unknown_global))?;
    let table = lua.create_table()?;
    table.set_metatable(Some(lua.create_table_from([("__index", unknown)])?))?;
    Ok(table)
}

fn unknown_global(call: &Call<'_>) -> Outcome<()> {
    let Some(name) = Text::of(call.value(2)) else {
        return fail("Second argument to luaProtectedTableError must be a string or number");
    };
    fail(format!("Script attempted to access nonexistent global variable '{}'", String::from_utf8_lossy(&name)))
}
