//! Tests that openapi.json, from which users generate clients, matches the implementation. Every path, method and
//! problem code is checked in both directions.

use std::collections::{BTreeMap, BTreeSet};

use http::Method;
use kvd_rest::body::{BackupStats, ClientMemoryStats, Format, Message, StatsAnswer};
use kvd_rest::code::CODES;
use kvd_rest::openapi;
use serde_json::{Map, Value, json};

use crate::support::{batch, expect_problem, operation_name, with_request};

const METHODS: [Method; 7] =
    [Method::GET, Method::HEAD, Method::PUT, Method::POST, Method::DELETE, Method::PATCH, Method::OPTIONS];

fn document() -> Value {
    serde_json::from_slice(&openapi::document()).unwrap()
}

/// Returns every documented path with its documented methods.
fn paths() -> BTreeMap<String, Vec<Method>> {
    let methods = |item: &Value| {
        METHODS.into_iter().filter(|method| item.get(method.as_str().to_lowercase()).is_some()).collect()
    };
    document()["paths"].as_object().unwrap().iter().map(|(path, item)| (path.clone(), methods(item))).collect()
}

/// Returns a request target for `path`, with placeholders and required parameters filled in.
fn target(method: &Method, path: &str) -> String {
    let key = if path.contains("64/") { "YQ" } else { "a" };
    let target = path.replace("{key}", key).replace("{names}", "a").replace("{id}", &"0".repeat(32));
    match (method.as_str(), path) {
        ("DELETE", "/v1/keys") => target + "?prefix=a",
        (_, "/v1/admin/lead" | "/v1/admin/remove") => target + "?member=1",
        ("DELETE", "/v1/clients") => target + "?id=1",
        ("DELETE", "/v1/admin/tokens") => target + "?name=a",
        ("PUT", "/v1/ttl/{key}" | "/v1/ttl64/{key}") => target + "?ttl=1s",
        ("POST", _) if path.starts_with("/v1/copy") || path.starts_with("/v1/rename") => target + "?to=b",
        _ => target,
    }
}

/// The names of all operations. Only the plain variants of list, get and delete are included.
const OPERATIONS: [&str; 49] = [
    "functions",
    "redis",
    "access",
    "set access",
    "pop",
    "transfer",
    "change members",
    "get",
    "delete",
    "peek",
    "modify",
    "list",
    "history",
    "put",
    "batch",
    "rollback",
    "delete prefix",
    "begin",
    "commit",
    "roll back",
    "watch",
    "export",
    "import",
    "stats",
    "totals",
    "metrics",
    "samples",
    "popular",
    "slow",
    "clear slow",
    "clients",
    "close client",
    "subscribe",
    "reload",
    "settings",
    "info",
    "snapshot",
    "healthz",
    "readyz",
    "openapi",
    "whoami",
    "cluster",
    "health",
    "partitions",
    "lead",
    "remove",
    "tokens",
    "create tokens",
    "revoke token",
];

#[test]
fn every_path_accepts_exactly_its_documented_methods() {
    let mut seen = BTreeSet::new();
    for (path, methods) in paths() {
        for method in METHODS {
            let line = format!("{method} {}", target(&method, &path));
            if methods.contains(&method) {
                with_request(&line, &[], |request| match request {
                    Ok(request) => seen.insert(operation_name(&request.operation)),
                    Err(problem) => panic!("{line}: {problem:?}"),
                });
                continue;
            }

            let refused = expect_problem(&line, &[]);
            assert_eq!(refused.status(), 405, "{line}");
            let allowed: BTreeSet<_> = methods.iter().map(|method| method.as_str().to_owned()).collect();
            let response = refused.respond("r1");
            let actual = response.headers()["allow"].to_str().unwrap().split(", ").map(str::to_owned).collect();
            assert_eq!(allowed, actual, "{path}");
        }
    }

    assert_eq!(seen, BTreeSet::from(OPERATIONS), "every operation is documented");
}

/// Set `KVD_BLESS=1` to regenerate the table in docs/reference/rest-routes.md.
#[test]
fn the_manual_has_the_table_of_all_routes() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/rest-routes.md");
    let page = std::fs::read_to_string(path).unwrap();
    let start = page.find("| Method and path |").expect("the page contains the route table");
    let end = start + page[start..].find("\n\n").unwrap() + 1;

    if std::env::var_os("KVD_BLESS").is_some() {
        std::fs::write(path, format!("{}{}{}", &page[..start], openapi::table(), &page[end..])).unwrap();
    } else {
        assert_eq!(&page[start..end], openapi::table());
    }
}

/// Resolves a `$ref`, or returns `value` if it is not a reference.
fn resolved<'d>(document: &'d Value, value: &'d Value) -> &'d Value {
    match value["$ref"].as_str() {
        Some(path) => document.pointer(path.trim_start_matches('#')).unwrap_or_else(|| panic!("{path} is missing")),
        None => value,
    }
}

/// Returns sample values that a schema allows, as text.
fn samples(schema: &Value) -> Vec<String> {
    let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let listed = ["examples", "enum"].iter().filter_map(|name| schema[*name].as_array()).flatten().map(text);
    let mut samples: Vec<String> = listed.collect();
    samples.extend(schema.get("const").map(text));
    samples.extend(["minimum", "maximum"].iter().filter_map(|name| schema.get(*name)).map(text));
    if samples.is_empty() {
        samples.push(match schema["pattern"].as_str() {
            Some(pattern) if pattern.contains("{32}") => "0123456789abcdef".repeat(2),
            Some(_) => "YQ".to_owned(),
            None if schema["type"] == "integer" => "7".to_owned(),
            None => "a b".to_owned(),
        });
    }
    samples
}

/// Returns sample query parameters or headers for each way to supply a parameter.
fn sample_inputs(parameter: &Value) -> Vec<(bool, String, String)> {
    let is_header = parameter["in"] == "header";
    let inputs_of = |name: &str, schema: &Value| {
        samples(schema).into_iter().map(|value| (is_header, name.to_owned(), value)).collect::<Vec<_>>()
    };
    match parameter["schema"]["properties"].as_object() {
        Some(properties) => properties.iter().flat_map(|(name, schema)| inputs_of(name, schema)).collect(),
        None => inputs_of(parameter["name"].as_str().unwrap(), &parameter["schema"]),
    }
}

/// Returns the parameters of an operation. Parameters that exclude each other are combined into one object parameter.
fn grouped_parameters(document: &Value, operation: &Value) -> Vec<Value> {
    let mut parameters = Vec::new();
    let mut groups = BTreeMap::new();
    for parameter in operation["parameters"].as_array().unwrap() {
        let Some(alternatives) = parameter.get("x-alternatives") else {
            parameters.push(resolved(document, parameter).clone());
            continue;
        };

        let names = alternatives["names"].to_string();
        let group = groups.entry(names.clone()).or_insert(json!({"name": names, "required": alternatives["required"]}));
        group["schema"]["properties"][parameter["name"].as_str().unwrap()] = parameter["schema"].clone();
    }

    parameters.extend(groups.into_values());
    parameters
}

/// A request that follows the OpenAPI document must not be rejected.
#[test]
fn server_accepts_every_documented_parameter() {
    let document = document();
    let mut tried = 0;
    for (path, item) in document["paths"].as_object().unwrap() {
        for (method, operation) in item.as_object().unwrap() {
            let method: Method = method.to_uppercase().parse().unwrap();
            let parameters = grouped_parameters(&document, operation);
            let free: Vec<_> = parameters.iter().filter(|parameter| parameter["in"] != "path").collect();
            let required: Vec<_> = free.iter().filter(|parameter| parameter["required"] == true).collect();

            let required_inputs: Vec<_> =
                required.iter().map(|parameter| sample_inputs(parameter).swap_remove(0)).collect();
            let mut requests = vec![required_inputs.clone()];
            for parameter in &free {
                let others =
                    required.iter().zip(&required_inputs).filter(|(other, _)| other["name"] != parameter["name"]);
                let others: Vec<_> = others.map(|(_, input)| input.clone()).collect();
                requests
                    .extend(sample_inputs(parameter).into_iter().map(|input| [others.clone(), vec![input]].concat()));
            }

            // Also send all parameters together, except for combinations that the descriptions forbid, such as two
            // conditions on a write, a condition on a wait, or an old revision inside a transaction.
            let is_together = |parameter: &Value| {
                let is_left_out = matches!(parameter["name"].as_str(), Some("Kvd-Tx" | "If-None-Match" | "libraries"));
                let is_wait_of_pop = parameter["name"] == "wait" && path.starts_with("/v1/pop");
                !is_left_out && !is_wait_of_pop && parameter["name"] != "Kvd-Key" && parameter["name"] != "cursor"
            };
            requests.push(
                free.iter()
                    .filter(|parameter| is_together(parameter))
                    .map(|parameter| sample_inputs(parameter).swap_remove(0))
                    .collect(),
            );

            for mut request in requests {
                if matches!(&request[..], [(_, name, _)] if name == "to_end") {
                    request.push((false, "to".to_owned(), "destination".to_owned()));
                }

                let fields = request.iter().filter(|(is_header, ..)| !is_header);
                let fields = fields.map(|(_, name, value)| format!("{name}={}", value.replace(' ', "%20")));
                let target = path.replace("{key}", if path.contains("64/") { "aw" } else { "k" });
                let target = target.replace("{id}", &"0".repeat(32));
                let line = format!("{method} {target}?{}", fields.collect::<Vec<_>>().join("&"));
                let headers = request.iter().filter(|(is_header, name, _)| *is_header && name != "Kvd-Key");
                let headers: Vec<_> = headers.map(|(_, name, value)| (name.as_str(), value.as_str())).collect();
                if line.contains("cursor=") {
                    // Only a cursor from a previous page is valid, so a sample value cannot be used.
                    continue;
                }

                with_request(&line, &headers, |parsed| {
                    assert!(parsed.is_ok(), "{line} {headers:?}: {:?}", parsed.err());
                });
                tried += 1;
            }
        }
    }

    assert!(tried > 200, "only {tried}");
}

/// Parses a request with these query parameters and headers, and returns a description of the result.
fn parsed(method: &str, path: &str, inputs: &[(bool, String, String)]) -> Result<String, String> {
    let (headers, fields): (Vec<_>, Vec<_>) = inputs.iter().partition(|(is_header, ..)| *is_header);
    let headers: Vec<_> = headers.iter().map(|(_, name, value)| (name.as_str(), value.as_str())).collect();
    let fields: Vec<_> =
        fields.iter().map(|(_, name, value)| format!("{name}={}", value.replace(' ', "%20"))).collect();

    let path = path.replace("{key}", "aw").replace("{id}", &"0".repeat(32)).replace("{names}", "a");
    let line = format!("{} {path}?{}", method.to_uppercase(), fields.join("&"));
    with_request(&line, &headers, |request| {
        request.map(|request| format!("{request:?}")).map_err(|problem| problem.detail().to_owned())
    })
}

/// Some generated clients send every default, together with whichever parameter the caller has set.
#[test]
fn sending_the_defaults_changes_no_request() {
    let document = document();
    let mut accepted = 0;
    for (path, item) in document["paths"].as_object().unwrap() {
        for (method, operation) in item.as_object().unwrap() {
            let mut parameters = grouped_parameters(&document, operation);
            parameters.retain(|parameter| parameter["in"] != "path");
            let defaults = parameters.iter().filter_map(|parameter| {
                let schema = json!({"const": parameter["schema"].get("default")?});
                sample_inputs(&json!({"name": parameter["name"], "in": parameter["in"], "schema": schema})).pop()
            });
            let defaults: Vec<_> = defaults.collect();

            let (required, optional): (Vec<_>, Vec<_>) =
                parameters.iter().partition(|parameter| parameter["required"] == true);
            let minimal: Vec<_> =
                required.into_iter().map(|parameter| sample_inputs(parameter).swap_remove(0)).collect();
            for chosen in optional.into_iter().flat_map(sample_inputs).map(Some).chain([None]) {
                let explicit: Vec<_> = minimal.iter().cloned().chain(chosen).collect();
                let unset = defaults.iter().filter(|(_, name, _)| explicit.iter().all(|(_, other, _)| other != name));
                let complete: Vec<_> = explicit.iter().chain(unset).cloned().collect();

                let expected = parsed(method, path, &explicit);
                assert_eq!(parsed(method, path, &complete), expected, "{method} {path} {complete:?}");
                accepted += usize::from(expected.is_ok() && complete != explicit);
            }
        }
    }

    assert!(accepted > 200, "only {accepted}");
}

/// The previous test covers only the defaults of single parameters.
#[test]
fn bodies_and_alternatives_have_no_defaults() {
    let document = document();
    assert!(!document["components"]["schemas"].to_string().contains(r#""default":"#));
    for parameter in operations(&document).flat_map(|operation| operation["parameters"].as_array().unwrap()) {
        assert!(parameter["schema"].get("default").is_none(), "{parameter}");
    }
}

#[test]
fn guessed_paths_of_the_documentation_name_the_document() {
    for path in ["/docs", "/redoc", "/swagger.json", "/swagger-ui/", "/openapi.yaml", "/v1/openapi.json", "/api-docs"] {
        let problem = expect_problem(&format!("GET {path}"), &[]);
        assert_eq!(problem.status(), 404, "{path}");
        assert!(problem.detail().contains("/openapi.json"), "{path}");
    }
}

/// Generates documents that a schema allows, covering each variant of each field once.
fn documents(document: &Value, schema: &Value) -> Vec<Value> {
    let schema = resolved(document, schema);
    if let Some(value) = schema.get("const") {
        return vec![value.clone()];
    }
    if let Some(values) = ["enum", "examples"].iter().find_map(|name| schema[*name].as_array()) {
        return values.clone();
    }

    let all =
        |schemas: &Value| schemas.as_array().unwrap().iter().flat_map(|schema| documents(document, schema)).collect();
    match schema["type"].as_str() {
        Some("object") => objects(document, schema),
        Some("array") => documents(document, &schema["items"]).into_iter().map(|item| json!([item])).collect(),
        Some("string") => vec![json!("YQ==")],
        Some("integer") => vec![json!(7)],
        Some("boolean") => {
            [json!(true), json!(false)].into_iter().filter(|value| *value != schema["not"]["const"]).collect()
        }
        _ => all(schema.get("oneOf").unwrap_or(&schema["anyOf"])),
    }
}

fn objects(document: &Value, schema: &Value) -> Vec<Value> {
    let names =
        |value: &Value| value.as_array().unwrap().iter().map(|name| name.as_str().unwrap().to_owned()).collect();

    // Groups of fields from which exactly one must be present.
    let alternatives = schema["allOf"].as_array().into_iter().flatten().chain([schema]);
    let alternatives = alternatives.filter_map(|part| part["oneOf"].as_array());
    let alternatives: Vec<Vec<String>> = alternatives
        .map(|ways| ways.iter().flat_map(|way| -> Vec<String> { names(&way["required"]) }).collect())
        .collect();

    let required: Vec<String> = schema.get("required").map(names).unwrap_or_default();
    let first = |name: &String| (name.clone(), documents(document, &schema["properties"][name]).swap_remove(0));
    let minimal: Map<String, Value> =
        required.iter().chain(alternatives.iter().map(|ways| &ways[0])).map(first).collect();
    let with = |name: &String, value: Value| {
        let mut object = minimal.clone();
        for other in alternatives.iter().filter(|ways| ways.contains(name)).flatten() {
            object.remove(other);
        }
        object.insert(name.clone(), value);
        Value::Object(object)
    };

    let fields = schema["properties"].as_object().unwrap();
    let one_more = fields.iter().flat_map(|(name, field)| {
        documents(document, field).into_iter().map(|value| with(name, value)).collect::<Vec<_>>()
    });
    let size = |name: &str, otherwise: u64| schema[name].as_u64().unwrap_or(otherwise);
    let sizes = size("minProperties", 0)..=size("maxProperties", u64::MAX);
    one_more.filter(|object| sizes.contains(&(object.as_object().unwrap().len() as u64))).collect()
}

#[test]
fn server_accepts_every_documented_body() {
    let document = document();
    let mut tried = 0;
    for path in ["/v1/mget", "/v1/mset", "/v1/mdelete", "/v1/txn"] {
        let schema = &document["paths"][path]["post"]["requestBody"]["content"]["application/json"]["schema"];
        for body in documents(&document, schema) {
            let command = batch(&format!("POST {path}"), Format::Json, body.to_string().as_bytes());
            assert!(command.is_ok(), "{path} {body}: {:?}", command.err());
            tried += 1;
        }
    }

    assert!(tried > 80, "only {tried}");
}

#[test]
fn every_reference_resolves() {
    fn walk(document: &Value, value: &Value) {
        resolved(document, value);
        match value {
            Value::Object(fields) => {
                for field in fields.values() {
                    walk(document, field);
                }
            }
            Value::Array(items) => {
                for item in items {
                    walk(document, item);
                }
            }
            _ => {}
        }
    }

    let document = document();
    walk(&document, &document);
}

/// Returns every operation of the document.
fn operations(document: &Value) -> impl Iterator<Item = &Value> {
    document["paths"].as_object().unwrap().values().flat_map(|item| item.as_object().unwrap().values())
}

#[test]
fn every_problem_code_is_documented_with_its_status() {
    let document = document();
    for code in CODES {
        let response = &document["components"]["responses"][format!("Problem{}", code.status.as_u16())];
        let mut documented = response["description"].as_str().unwrap().split(", ");
        assert!(documented.any(|name| name == code.name), "{code:?}");
    }
}

#[test]
fn all_errors_have_the_same_schema() {
    let document = document();
    let expected = json!({"application/problem+json": {"schema": {"$ref": "#/components/schemas/Problem"}}});
    for operation in operations(&document) {
        let responses = operation["responses"].as_object().unwrap().iter();
        for (status, response) in responses.filter(|(status, _)| !status.starts_with(['2', '3'])) {
            let content = resolved(&document, response).get("content");
            assert!(content.is_none_or(|content| *content == expected), "{} {status}", operation["operationId"]);
        }
    }
}

#[test]
fn operations_use_exactly_the_defined_tags() {
    let document = document();
    let defined = document["tags"].as_array().unwrap().iter().map(|tag| tag["name"].as_str());
    let used = operations(&document).map(|operation| operation["tags"][0].as_str());
    assert_eq!(used.collect::<BTreeSet<_>>(), defined.collect());
}

/// Generated clients cannot send an object in a query, or a body whose media type is a wildcard.
#[test]
fn parameters_are_scalars_and_media_types_are_concrete() {
    let document = document();
    assert!(!document["paths"].to_string().contains("*/*"));
    for parameter in operations(&document).flat_map(|operation| operation["parameters"].as_array().unwrap()) {
        let parameter = resolved(&document, parameter);
        let kind = resolved(&document, &parameter["schema"])["type"].as_str();
        assert!(matches!(kind, Some("string" | "integer" | "number" | "boolean")), "{parameter}");
    }
}

#[test]
fn stats_schema_matches_the_response() {
    fn compare(schema: &Value, answer: &Value, path: &str) {
        let Some(answer) = answer.as_object() else { return };
        if let Some(value_schema) = schema.get("additionalProperties").filter(|schema| schema.is_object()) {
            for value in answer.values() {
                compare(value_schema, value, path);
            }
            return;
        }

        let properties = schema["properties"].as_object().unwrap_or_else(|| panic!("{path} has no properties"));
        assert_eq!(properties.keys().collect::<BTreeSet<_>>(), answer.keys().collect(), "{path}");
        for (name, value) in answer {
            compare(&properties[name], value, &format!("{path}.{name}"));
        }
    }

    let mut stats = StatsAnswer::default();
    stats.databases.insert(1, Default::default());
    stats.backup = Some(BackupStats::default());
    stats.client_memory = Some(ClientMemoryStats::default());
    let stats: Value = serde_json::from_slice(&stats.encode(Format::Json, false)).unwrap();
    compare(&document()["components"]["schemas"]["Stats"], &stats, "stats");
}
