//! Validates values against the schemas of openapi.json. It is stricter than JSON Schema in one way: a field that a schema does
//! not list is an error. A keyword that is not implemented here fails the test, so no rule goes unchecked.

use minicbor::Decoder;
use minicbor::data::Type;
use serde_json::Value;

/// Resolves a JSON Schema `$ref` to the definition that it points to.
pub(super) fn resolve<'d>(document: &'d Value, value: &'d Value) -> &'d Value {
    value["$ref"].as_str().map_or(value, |path| document.pointer(&path[1..]).unwrap())
}

pub(super) fn validate(document: &Value, schema: &Value, value: &Value) -> Result<(), String> {
    let schema = resolve(document, schema);
    for (keyword, rule) in schema.as_object().unwrap() {
        let rules = || rule.as_array().map_or(std::slice::from_ref(rule), Vec::as_slice).iter();
        let holds = match keyword.as_str() {
            "description" | "examples" | "contentEncoding" | "contentMediaType" => true,
            "type" => rules().any(|name| has_type(value, name.as_str().unwrap())),
            "const" | "enum" => rules().any(|allowed| allowed == value),
            "not" => validate(document, rule, value).is_err(),
            "format" => rule == "binary" || rule == "int64" && (!value.is_number() || value.is_i64()),
            "minimum" => !value.is_number() || value.as_f64() >= rule.as_f64(),
            "maximum" => !value.is_number() || value.as_f64() <= rule.as_f64(),
            "pattern" => value.as_str().is_none_or(|text| matches(rule.as_str().unwrap(), text)),
            "required" => rules().all(|name| value.get(name.as_str().unwrap()).is_some()),
            "oneOf" => rules().filter(|schema| validate(document, schema, value).is_ok()).count() == 1,
            "items" => {
                value.as_array().into_iter().flatten().try_for_each(|item| validate(document, rule, item))?;
                true
            }
            "contentSchema" => {
                validate(document, rule, &serde_json::from_str(value.as_str().unwrap()).unwrap())?;
                true
            }
            "properties" | "additionalProperties" => {
                for (name, field) in value.as_object().into_iter().flatten() {
                    let others = schema.get("additionalProperties").filter(|others| others.is_object());
                    match schema["properties"].get(name).or(others) {
                        Some(schema) => {
                            validate(document, schema, field).map_err(|error| format!("{name}: {error}"))?
                        }
                        None => return Err(format!("the field {name} is not documented")),
                    }
                }
                true
            }
            _ => panic!("the keyword {keyword} is not implemented"),
        };

        if !holds {
            return Err(format!("{value} violates {keyword}: {rule}"));
        }
    }
    Ok(())
}

fn has_type(value: &Value, name: &str) -> bool {
    match value {
        Value::Null => name == "null",
        Value::Bool(_) => name == "boolean",
        Value::Number(number) => name == "number" || name == "integer" && !number.is_f64(),
        Value::String(_) => name == "string",
        Value::Array(_) => name == "array",
        Value::Object(_) => name == "object",
    }
}

/// Returns whether `text` matches `pattern`. Responses use only two patterns, which do not justify a regular expression
/// engine.
fn matches(pattern: &str, text: &str) -> bool {
    let is_number = |text: &str| text.parse::<u64>().is_ok_and(|number| number.to_string() == text);
    match pattern {
        r"^[0-9]+(\.[0-9a-f]+)?(-[0-9]+(\.[0-9a-f]+)?)*$" => {
            text.split('-').all(|position| match position.split_once('.') {
                Some((revision, timeline)) => is_number(revision) && u32::from_str_radix(timeline, 16).is_ok(),
                None => is_number(position),
            })
        }
        "^[0-9a-f]{8}-(0|[1-9][0-9]{0,19})$" => text.split_once('-').is_some_and(|(epoch, revision)| {
            epoch.len() == 8
                && epoch.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'))
                && is_number(revision)
        }),
        _ => panic!("the pattern {pattern} is not implemented"),
    }
}

/// Converts a sequence of CBOR items to JSON. Byte strings become text.
pub(super) fn from_cbor(bytes: &[u8]) -> Vec<Value> {
    let mut decoder = Decoder::new(bytes);
    std::iter::from_fn(|| (decoder.position() < bytes.len()).then(|| item(&mut decoder))).collect()
}

fn item(decoder: &mut Decoder<'_>) -> Value {
    match decoder.datatype().unwrap() {
        Type::Null => decoder.null().map(|()| Value::Null).unwrap(),
        Type::Bool => decoder.bool().unwrap().into(),
        Type::F64 => decoder.f64().unwrap().into(),
        Type::String => decoder.str().unwrap().into(),
        Type::Bytes => String::from_utf8_lossy(decoder.bytes().unwrap()).into(),
        Type::Array => (0..decoder.array().unwrap().unwrap()).map(|_| item(decoder)).collect(),
        Type::Map => {
            let fields = 0..decoder.map().unwrap().unwrap();
            // Map keys can be integers, such as database and partition numbers.
            let name = |key: Value| key.as_str().map_or_else(|| key.to_string(), str::to_owned);
            Value::Object(fields.map(|_| (name(item(decoder)), item(decoder))).collect())
        }
        _ => decoder.i64().unwrap().into(),
    }
}
