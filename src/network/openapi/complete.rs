//! Completes the document that utoipa derives: adds what all operations share, and what its attributes cannot express
//! in a form that client generators accept. `tests/openapi/run.sh` checks the result with those generators.

use kvorum_api::ErrorCode;
use serde_json::{Map, Value, json};

/// The values of string parameters, by operation and name.
const PARAMETER_ENUMS: [(&str, &str, &[&str]); 5] = [
    ("can", "permission", &["read", "write"]),
    ("changes", "only", &["delete"]),
    ("disarm_alarms", "alarm", &["NOSPACE", "CORRUPT"]),
    ("top", "by", &["user", "address", "prefix"]),
    ("watch", "only", &["put", "delete"]),
];
/// The values of string fields, by schema and name. Error codes and node roles are left open, because a generated
/// client rejects a value that a later release adds.
const FIELD_ENUMS: [(&str, &str, &[&str]); 5] = [
    ("KeyVersionItem", "type", &["put", "delete"]),
    ("MemberResponse", "role", &["voter", "learner"]),
    ("MemberStatus", "role", &["voter", "learner"]),
    ("PermissionResponse", "permission", &["read", "write", "read_write"]),
    ("RaisedAlarm", "alarm", &["NOSPACE", "CORRUPT"]),
];
/// The tags of the operations that never wait for the cluster.
const LOCAL_TAGS: [&str; 3] = ["status", "docs", "console"];

/// Completes `document`.
///
/// # Panics
/// If it lacks a schema that is named here.
pub(super) fn complete(document: &mut Value) {
    for path in children(at(document, "/paths")) {
        for (method, operation) in path.as_object_mut().into_iter().flatten() {
            complete_operation(method, operation);
        }
    }
    complete_schemas(at(document, "/components/schemas"));
    for_each_object(document, &mut simplify);
    add_security(document);
}

fn complete_operation(method: &str, operation: &mut Value) {
    let id = at(operation, "/operationId").as_str().unwrap_or_default().to_owned();
    let error = json!({
        "description": "the request was rejected or failed",
        "content": { "application/json": { "schema": reference("ErrorResponse") } },
    });
    object(at(operation, "/responses")).entry("default").or_insert(error);

    // A handler that serves two methods has one ID.
    if method == "head" {
        set(operation, "operationId", id.replace("get_", "head_"));
        for response in children(at(operation, "/responses")) {
            object(response).remove("content");
        }
    } else if method == "post" && id == "read_all" {
        set(operation, "operationId", "read_all_by_post");
    }

    let is_local = LOCAL_TAGS.iter().any(|tag| at(operation, "/tags/0") == tag);
    let Value::Array(parameters) = object(operation).entry("parameters").or_insert(json!([])) else { return };

    // Narrow the generated schemas to the values that the server accepts.
    for parameter in parameters.iter_mut() {
        let name = at(parameter, "/name").clone();
        if name == "consistency" {
            set(parameter, "schema", reference("Consistency"));
        } else if let Some((.., values)) =
            PARAMETER_ENUMS.iter().find(|(of, own, _)| *of == id && name == *own)
        {
            set(at(parameter, "/schema"), "enum", *values);
        } else if let Some(Value::Array(types)) = parameter.pointer_mut("/schema/type") {
            // A header can be absent, but not null.
            let only = types.swap_remove(0);
            set(at(parameter, "/schema"), "type", only);
        }
    }

    if !is_local {
        parameters.push(json!({
            "name": "X-Kvorum-Timeout-Ms",
            "in": "header",
            "description": "how long the client waits for the response, in milliseconds",
            "schema": { "type": "integer", "format": "int64", "minimum": 1 },
        }));
    }
}

fn complete_schemas(schemas: &mut Value) {
    set(schemas, "Consistency", json!({ "type": "string", "enum": ["linearizable", "local"] }));
    for (schema, field, values) in FIELD_ENUMS {
        set(at(schemas, &format!("/{schema}/properties/{field}")), "enum", values);
    }
    set(at(schemas, "/ErrorBody/properties/code"), "x-extensible-enum", error_codes());
    // Generators cannot derive identifiers from `=` and `<`.
    set(at(schemas, "/CompareOperator"), "x-enum-varnames", json!(["EQUAL", "NOT_EQUAL", "GREATER", "LESS"]));
    // One operation returns either a page or a count, and a union would make every caller test which.
    let count = at(schemas, "/CountResponse/properties/count").take();
    object(schemas).remove("CountResponse");
    set(at(schemas, "/ListResponse/properties"), "count", count);
    set(at(schemas, "/ListResponse"), "required", json!(["revision"]));
    // openapi-python-client cannot combine a reference with other properties.
    let item = at(schemas, "/Item").clone();
    *at(schemas, "/EventBody/oneOf/0/allOf/0") = item;
}

/// Describes the error codes that a client can receive. `scripts/reference.py` makes the manual's table from this.
fn error_codes() -> Value {
    let received = ErrorCode::KNOWN.iter().filter(|code| !code.statuses().is_empty());
    received
        .map(|code| json!({ "value": code, "description": code.description(), "statuses": code.statuses() }))
        .collect()
}

/// Rewrites the constructs that generators misread, wherever they occur.
fn simplify(object: &mut Map<String, Value>) {
    // utoipa describes bytes as an array of numbers.
    if let Some(content) = object.get_mut("application/octet-stream") {
        set(content, "schema", json!({ "type": "string", "format": "binary" }));
    }
    // The pages also load scripts, styles and images from the same route.
    if object.contains_key("text/html") {
        object.insert("*/*".to_owned(), json!({}));
    }
    // This forbids further items in a tuple, which is valid but rejected.
    if object.get("items") == Some(&Value::Bool(false)) {
        object.remove("items");
    }
    // TypeScript would take it for an object without any properties.
    if object.get("type").is_some_and(|kind| kind == "object") && !object.contains_key("properties") {
        object.entry("additionalProperties").or_insert(json!({}));
    }
}

fn add_security(document: &mut Value) {
    let http = |scheme, description| json!({ "type": "http", "scheme": scheme, "description": description });
    let schemes = [
        ("token", http("bearer", "a user's token from POST /v3/auth/authenticate, or a JWT")),
        ("password", http("basic", "a user's name and password")),
        (
            "cluster_secret",
            http("bearer", "the cluster secret or the operator token, which has all permissions"),
        ),
        (
            "client_certificate",
            json!({ "type": "mutualTLS", "description": "a certificate that names a user" }),
        ),
    ];
    // While authentication is disabled, most requests need no credentials.
    let alternatives = schemes.iter().map(|(name, _)| json!({ *name: [] })).chain([json!({})]);
    set(document, "security", alternatives.collect::<Value>());
    set(at(document, "/components"), "securitySchemes", schemes.into_iter().collect::<Value>());
}

fn reference(schema: &str) -> Value {
    json!({ "$ref": format!("#/components/schemas/{schema}") })
}

fn at<'a>(value: &'a mut Value, pointer: &str) -> &'a mut Value {
    value.pointer_mut(pointer).unwrap_or_else(|| panic!("the OpenAPI document has no {pointer}"))
}

fn object(value: &mut Value) -> &mut Map<String, Value> {
    value.as_object_mut().expect("this part of an OpenAPI document is an object")
}

fn set(parent: &mut Value, name: &str, value: impl Into<Value>) {
    object(parent).insert(name.to_owned(), value.into());
}

fn children(parent: &mut Value) -> impl Iterator<Item = &mut Value> {
    object(parent).values_mut()
}

fn for_each_object(value: &mut Value, visit: &mut impl FnMut(&mut Map<String, Value>)) {
    if let Value::Object(fields) = value {
        visit(fields);
        fields.values_mut().for_each(|field| for_each_object(field, visit));
    } else if let Value::Array(items) = value {
        for item in items {
            for_each_object(item, visit);
        }
    }
}
