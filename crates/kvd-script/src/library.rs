//! The functions available to scripts. Redis adds `redis`, `cjson`, `cmsgpack`, `struct` and `bit` to Lua.
//!
//! C functions cannot be interrupted. A built-in Lua function is therefore kept only if it runs in time linear in the
//! size of one argument and cannot write to a read-only proxy. All others are replaced here.

mod base;
mod bit;
mod cjson;
mod cjson_decode;
mod cmsgpack;
mod math;
mod os;
mod pack;
mod pattern;
mod redis;
mod search;
mod string;
mod table;

use std::cell::RefCell;
use std::rc::Rc;

use mlua::{Lua, Table};

use crate::context::Context;
use crate::convert::Fields;
use crate::native::Library;
use crate::run::Host;

pub(crate) fn install(
    lua: &Lua,
    context: &Rc<Context>,
    fields: &Rc<Fields>,
    host: &Rc<RefCell<dyn Host>>,
) -> mlua::Result<()> {
    let globals = lua.globals();
    let open = |name: &str| -> mlua::Result<Library<'_>> {
        let table = globals.raw_get::<Option<Table>>(name)?.map_or_else(|| lua.create_table(), Ok)?;
        globals.raw_set(name, &table)?;
        Ok(Library { lua, context, table })
    };

    base::install(&open("_G")?)?;
    bit::install(&open("bit")?)?;
    cjson::install(&open("cjson")?)?;
    cmsgpack::install(&open("cmsgpack")?)?;
    math::install(&open("math")?)?;
    os::install(&open("os")?)?;
    pack::install(&open("struct")?)?;
    redis::install(&open("redis")?, fields, host)?;
    search::install(&open("string")?)?;
    string::install(&open("string")?)?;
    table::install(&open("table")?)
}
