//! Rewrites JSON schemas into equivalent forms that code generators understand. components.json can therefore use the
//! shortest form of each schema.

use serde_json::{Map, Value, json};

/// Rewrites every schema in `value`, including nested schemas.
pub(super) fn adapt_to_generators(value: &mut Value) {
    match value {
        Value::Object(schema) => {
            for child in schema.values_mut() {
                adapt_to_generators(child);
            }

            add_type_to_constants(schema);
            replace_boolean_constant(schema);
            mark_wide_integer(schema);
            nest_field_alternatives(schema);
        }
        Value::Array(items) => {
            for item in items {
                adapt_to_generators(item);
            }
        }
        _ => {}
    }
}

/// Declares the type of a `const` or an `enum`. Generators treat a field without a type as nullable, and their clients
/// then send `null`, which the server rejects.
fn add_type_to_constants(schema: &mut Map<String, Value>) {
    let constant = schema.get("const").or_else(|| schema.get("enum")?.get(0));
    let type_name = match constant {
        Some(Value::String(_)) => "string",
        Some(Value::Bool(_)) => "boolean",
        Some(Value::Number(number)) if !number.is_f64() => "integer",
        _ => return,
    };
    schema.entry("type").or_insert(type_name.into());
}

/// Expresses `const: true` as "not false". The Python client of openapi-generator compares a boolean constant with the
/// string `'true'`, and therefore rejects every value.
fn replace_boolean_constant(schema: &mut Map<String, Value>) {
    if let Some(&Value::Bool(constant)) = schema.get("const") {
        schema.remove("const");
        schema.insert("not".to_owned(), json!({"const": !constant}));
    }
}

/// Declares an unbounded integer as `int64`. Many generators otherwise use 32 bits, which is too small for a timestamp
/// in milliseconds.
fn mark_wide_integer(schema: &mut Map<String, Value>) {
    let is_integer = schema.get("type").is_some_and(|kind| kind == "integer" || kind[0] == "integer");
    if is_integer && !schema.contains_key("maximum") {
        schema.insert("format".to_owned(), "int64".into());
    }
}

/// Moves an object's rule such as "either `key` or `key_b64`" into `allOf`. openapi-generator reads a `oneOf` next to
/// `properties` as a union of types, and its client then drops the fields when it loads the object.
fn nest_field_alternatives(schema: &mut Map<String, Value>) {
    if schema.contains_key("properties")
        && !schema.contains_key("allOf")
        && let Some(alternatives) = schema.remove("oneOf")
    {
        schema.insert("allOf".to_owned(), json!([{"oneOf": alternatives}]));
    }
}
