//! Generates openapi.json from the route table and the schemas in components.json.

mod schemas;
mod tags;

use std::sync::LazyLock;

use bytes::Bytes;
use http::Method;
use serde_json::{Map, Value, json};

use super::body::Format;
use super::code::CODES;
use super::database::DbField;
use super::request::endpoint::{Body, Endpoint, ResponseContent, ResponseSpec};
use super::request::routes::{ROUTES, Route};
use super::response::{Response, ResponseBuilder};
use super::route_path::Path;

static COMPONENTS: LazyLock<Value> =
    LazyLock::new(|| serde_json::from_str(include_str!("components.json")).expect("components.json is valid JSON"));

static DOCUMENT: LazyLock<Bytes> = LazyLock::new(|| Bytes::from(build().to_string()));

/// Returns the OpenAPI 3.1 description of the REST API.
pub fn document() -> Bytes {
    DOCUMENT.clone()
}

impl ResponseBuilder {
    pub fn openapi(&self) -> Response {
        self.text(Format::Json.content_type(), document())
    }
}

/// Returns the Markdown table of routes for docs/reference/rest-routes.md.
pub fn table() -> String {
    let mut table = String::from(
        "| Method and path | Description | Success | Route-specific errors \
         |\n|---|---|---|---|\n",
    );
    for route in ROUTES {
        for endpoint in route.endpoints {
            let statuses = |list: Vec<u16>| list.iter().map(u16::to_string).collect::<Vec<_>>().join(" ");
            let path = &route.path.templates()[0];
            let method = &endpoint.method;
            let summary = endpoint.summary;
            let success = statuses(endpoint.success_responses.iter().map(|spec| spec.status).collect());
            let error_statuses = statuses(endpoint.error_statuses.to_vec());
            table.push_str(&format!("| {method} `{path}` | {summary} | {success} | {error_statuses} |\n"));
        }
    }
    table
}

fn build() -> Value {
    let mut components = COMPONENTS.clone();
    add_error_statuses(&mut components);
    complete_errors(&mut components);
    remove_parameter_groups(&mut components);

    let paths = ROUTES.iter().flat_map(|route| {
        let templates = route.path.templates().into_iter().enumerate();
        templates.map(move |(spelling, path)| (path, operations(route, spelling == 1)))
    });

    let mut document = json!({
        "openapi": "3.1.0",
        "info": {
            "title": "kvd",
            "version": "1",
            "summary": "An in-memory key-value store",
            "license": {"name": "Apache-2.0 OR MIT", "identifier": "Apache-2.0 OR MIT"},
            "description": "See docs/rest.md for the full reference. Keys may contain slashes, which some generated \
                 clients alter; `k64` and the other routes that end in 64 accept any key in base64url. Values \
                 are described as application/octet-stream, but PUT stores any Content-Type, and GET returns it. A \
                 write accepts If-Match or If-None-Match, but not both. If a query is too long for a URL, send it in \
                 the Kvd-Query header and end the URL with `?query=header`. The schemas describe JSON. CBOR has the \
                 same fields, with byte strings in `key`, `value` and `prefixes`. In a query, + is a space, and a plus \
                 sign is %2B.",
        },
        // The URL is relative to the document's own, so it also holds under the sub-path of a reverse proxy.
        "servers": [{"url": ".", "description": "The server that served this document"}],
        // The empty security requirement makes authentication optional, because a server may not require it.
        "security": [{}, {"bearer": []}, {"basic": []}],
        "tags": tags::definitions(),
        "paths": paths.collect::<Map<String, Value>>(),
        "components": components,
    });
    schemas::adapt_to_generators(&mut document);
    document
}

/// Defines a response for each error status, whose description lists the status's codes. components.json has only the
/// headers that are specific to a status.
fn add_error_statuses(components: &mut Value) {
    for codes in CODES.chunk_by(|left, right| left.status == right.status) {
        let names: Vec<&str> = codes.iter().map(|code| code.name).collect();
        let name = format!("Problem{}", codes[0].status.as_u16());
        components["responses"][name]["description"] = names.join(", ").into();
    }
}

/// Adds the body and the headers that all errors share, and a variant of each error for HEAD, which has no body.
fn complete_errors(components: &mut Value) {
    let errors = components["responses"].as_object_mut().expect("components.json has responses");
    for (name, mut error) in errors.clone() {
        error["content"] = json!({"application/problem+json": {"schema": of("schemas", "Problem")}});
        error["headers"]["X-Content-Type-Options"] = of("headers", "X-Content-Type-Options");
        error["headers"]["Cache-Control"] = optional("Cache-Control");
        let without_body = json!({"description": error["description"], "headers": error["headers"]});
        errors.insert(format!("Head{name}"), without_body);
        errors.insert(name, error);
    }

    // The HTTP parser sends the following two errors itself, so they lack the headers that the other errors share.
    errors.insert("UriTooLong".to_owned(), json!({"description": "The URL is too long"}));
    errors.insert(
        "HeadersTooLarge".to_owned(),
        json!({"description": "The request has too many headers, or they are too large"}),
    );
}

/// Removes the groups of parameters from the components, because `parameters` expands them in each operation.
fn remove_parameter_groups(components: &mut Value) {
    let parameters = components["parameters"].as_object_mut().expect("components.json has parameters");
    parameters.retain(|_, parameter| parameter["schema"].get("properties").is_none());
}

/// Returns the parameters that the entry `name` of components.json stands for.
///
/// An entry with an object schema is a group of alternatives, such as `prefix` and `prefix_b64`. Each alternative
/// becomes a parameter of its own, because many generated clients cannot send an object in a query. OpenAPI has no
/// keyword for parameters that exclude each other, so the description and `x-alternatives` state that rule.
fn parameters(name: &str) -> Vec<Value> {
    let group = &COMPONENTS["parameters"][name];
    let Some(alternatives) = group["schema"]["properties"].as_object() else {
        return vec![of("parameters", name)];
    };

    let is_required = group["required"] == true;
    let names: Vec<&str> = alternatives.keys().map(String::as_str).collect();
    let purpose = group["description"].as_str().expect("every group of parameters has a description");
    let quantity = if is_required { "exactly" } else { "at most" };
    let description = format!("{purpose}. Send {quantity} one of `{}`", names.join("`, `"));

    let parameter = |(name, schema): (&String, &Value)| {
        json!({
            "name": name,
            "in": group["in"],
            "description": description,
            "schema": schema,
            "x-alternatives": {"names": names, "required": is_required},
        })
    };
    alternatives.iter().map(parameter).collect()
}

/// Builds the operations of a path. `is_base64` selects the variant with a base64url key.
fn operations(route: &Route, is_base64: bool) -> Value {
    let mut operations = Map::new();
    for endpoint in route.endpoints {
        let path_parameters: &[&str] = match route.path {
            Path::Exact(_) => &[],
            Path::Key(..) if is_base64 => &["KeyB64", "KeyInHeader"],
            Path::Key(..) => &["Key"],
            Path::Transaction(_) => &["Id"],
            Path::Names(_) => &["Names"],
        };
        let name = format!("{}{}", endpoint.name, if is_base64 { "64" } else { "" });
        operations.insert(endpoint.method.as_str().to_lowercase(), operation(endpoint, &name, path_parameters, false));
        if endpoint.method == Method::GET {
            operations.insert("head".to_owned(), operation(endpoint, &format!("{name}Head"), path_parameters, true));
        }
    }

    for operation in operations.values_mut() {
        operation["tags"] = json!([tags::of_path(&route.path)]);
    }
    Value::Object(operations)
}

fn operation(endpoint: &Endpoint, name: &str, path_parameters: &[&str], is_head: bool) -> Value {
    // HTTP defines range requests only for GET, so omit the range headers for HEAD.
    let fields = endpoint.fields.iter().filter(|field| !(is_head && matches!(**field, "Range" | "IfRange")));
    let in_transaction = endpoint.is_in_transaction.then_some(&"Tx");
    let reads = endpoint.is_read.then_some(&"Read");
    let db = endpoint.db.map(|field| match field {
        DbField::Keys => &"Db",
        DbField::Begin => &"TxDb",
        DbField::Export => &"ExportDb",
        DbField::Import => &"ImportDb",
    });
    let fields = path_parameters.iter().chain(fields).chain(reads).chain(in_transaction).chain(db);
    let fields: Vec<Value> = fields.flat_map(|field| parameters(field)).collect();

    let specs = endpoint.success_responses.iter().filter(|spec| !(is_head && spec.shows == ResponseContent::Part));
    let mut responses: Map<String, Value> =
        specs.map(|spec| (spec.status.to_string(), response(spec, &endpoint.method, is_head))).collect();
    let error_statuses = endpoint.error_statuses.iter().filter(|status| !(is_head && **status == 416));
    let problem = if is_head { "HeadProblem" } else { "Problem" };
    responses.extend(error_statuses.map(|status| (status.to_string(), of("responses", &format!("{problem}{status}")))));
    for (status, name) in [("414", "UriTooLong"), ("431", "HeadersTooLarge"), ("default", problem)] {
        responses.insert(status.to_owned(), of("responses", name));
    }

    let mut operation = json!({
        "operationId": name,
        "summary": endpoint.summary,
        "parameters": fields,
        "responses": responses,
    });
    if let Some(body) = body(endpoint.body) {
        operation["requestBody"] = body;
    }
    operation
}

fn of(kind: &str, name: &str) -> Value {
    json!({"$ref": format!("#/components/{kind}/{name}")})
}

/// Returns the definition of the header `name`, marked as optional. The definition is copied, because a `$ref` cannot
/// override `required`.
fn optional(name: &str) -> Value {
    let mut header = COMPONENTS["headers"][name].clone();
    header["required"] = false.into();
    header
}

fn body(body: Body) -> Option<Value> {
    let content = match body {
        Body::Nothing | Body::EmptyObject => return None,
        // The schema is not `Bytes`, because the Python client of openapi-generator would take a string as the name of
        // a file to send, and openapi-typescript would accept only strings.
        Body::Value => json!({"application/octet-stream": {"schema": of("schemas", "Any")}}),
        Body::Other(media_type, schema) => json!({media_type: {"schema": of("schemas", schema)}}),
        Body::Message(schema) => message(schema),
        Body::File => json!({
            "application/x-ndjson": {"schema": of("schemas", "ExportLines")},
            "application/cbor-seq": {"schema": of("schemas", "Any")},
        }),
    };
    Some(json!({"required": true, "content": content}))
}

/// Builds the content map for a schema that is available as both JSON and CBOR.
fn message(schema: &str) -> Value {
    json!({
        "application/json": {"schema": of("schemas", schema)},
        "application/cbor": {"schema": of("schemas", schema)},
    })
}

const VERSION: &[&str] = &["ETag", "Kvd-Revision"];
const VALUE: &[&str] =
    &["Kvd-TTL", "X-Content-Type-Options", "Content-Security-Policy", "Cross-Origin-Resource-Policy"];

fn response(spec: &ResponseSpec, method: &Method, is_head: bool) -> Value {
    let value = || Some(json!({"application/octet-stream": {"schema": of("schemas", "Bytes")}}));
    let (sets, content): (&[&[&str]], Option<Value>) = match spec.shows {
        ResponseContent::Nothing => (&[], None),
        ResponseContent::Revision => (&[&["Kvd-Revision"]], None),
        ResponseContent::Snapshot => (&[&["Kvd-Revision", "Kvd-Revisions"]], None),
        ResponseContent::Created => (&[VERSION, &["Preference-Applied"]], None),
        ResponseContent::Version => (&[VERSION], None),
        ResponseContent::Value => (&[VERSION, VALUE, &["Accept-Ranges", "Kvd-Type"]], value()),
        ResponseContent::Part => (&[VERSION, VALUE, &["Accept-Ranges", "Content-Range"]], value()),
        ResponseContent::Deleted => (&[&["Kvd-Revision"], VALUE], value()),
        ResponseContent::Written => (&[VERSION, VALUE, &["Preference-Applied"]], value()),
        ResponseContent::Message(schema, more) => {
            (&[&["Kvd-Revision", "Vary", "X-Content-Type-Options"], more], Some(message(schema)))
        }
        ResponseContent::Other(kinds, headers) => {
            let kinds =
                kinds.iter().map(|(kind, schema)| ((*kind).to_owned(), json!({"schema": of("schemas", schema)})));
            (&[headers], Some(Value::Object(kinds.collect())))
        }
    };

    let caching = (*method == Method::GET).then_some(&"Cache-Control");
    let headers = sets.iter().copied().flatten().chain(caching);
    let headers: Map<String, Value> = headers.map(|name| ((*name).to_owned(), of("headers", name))).collect();

    let mut response = json!({"description": spec.text, "headers": headers});
    if spec.shows == ResponseContent::Created {
        // OpenAPI cannot declare a response body as optional, and generated clients reject a response that lacks a
        // declared body.
        let note = "The response has no body unless the request has `Prefer: return=representation`, which returns \
             the stored value";
        response["description"] = format!("{}. {note}", spec.text).into();
        for name in VALUE {
            response["headers"][*name] = optional(name);
        }
    }
    if !is_head && let Some(content) = content {
        response["content"] = content;
    }
    response
}
