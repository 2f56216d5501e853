//! The `OpenAPI` document and Swagger UI.

use std::collections::BTreeSet;
use std::sync::Arc;

use actix_web::http::Method;
use serde_json::Value;

use super::Fixture;
use crate::network::routes::RouteTable;

#[test]
fn openapi_lists_exactly_the_served_routes() {
    let t = Fixture::new();
    let document = t.request("GET", "/openapi.json", "").json();
    let mut documented = BTreeSet::new();
    for (path, operations) in document["paths"].as_object().unwrap() {
        for (method, operation) in operations.as_object().unwrap() {
            assert!(operation["summary"].is_string(), "{method} {path} has no summary");
            if method != "head" {
                documented.insert((method.to_uppercase(), path.clone()));
            }
        }
    }
    let served: BTreeSet<_> = RouteTable::new(&Arc::default(), None)
        .list()
        .into_iter()
        .map(|(method, path)| (method.to_string(), path.to_owned()))
        .collect();
    assert_eq!(documented, served);
}

fn references<'a>(document: &'a Value, found: &mut BTreeSet<&'a str>) {
    match document {
        Value::Object(fields) => {
            found.extend(fields.get("$ref").and_then(Value::as_str));
            fields.values().for_each(|field| references(field, found));
        }
        Value::Array(items) => items.iter().for_each(|item| references(item, found)),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

#[test]
fn openapi_has_no_dangling_references() {
    let document = Fixture::new().request("GET", "/openapi.json", "").json();
    let mut found = BTreeSet::new();
    references(&document, &mut found);
    assert!(found.contains("#/components/schemas/OpBody"));
    for reference in found {
        let pointer = reference.strip_prefix('#').unwrap();
        assert!(document.pointer(pointer).is_some(), "{reference}");
    }
}

#[test]
fn openapi_can_generate_clients() {
    let t = Fixture::new();
    let document = t.request("GET", "/openapi.json", "").json();
    let mut ids = BTreeSet::new();
    for (path, operations) in document["paths"].as_object().unwrap() {
        for operation in operations.as_object().unwrap().values() {
            assert!(ids.insert(operation["operationId"].as_str().unwrap()), "{path}: its ID is in use");
            assert!(operation["responses"]["default"].is_object(), "{path}");
            for parameter in operation["parameters"].as_array().unwrap() {
                assert!(!parameter["schema"]["type"].is_array(), "{path}: {parameter}");
            }
        }
    }
    let key = &document["paths"]["/v1/kv/{key}"];
    for content in [&key["put"]["requestBody"]["content"], &key["get"]["responses"]["200"]["content"]] {
        assert_eq!(content["application/octet-stream"]["schema"]["format"], "binary");
    }
    assert_eq!(key["head"]["responses"]["404"].get("content"), None);
    for level in document["components"]["schemas"]["Consistency"]["enum"].as_array().unwrap() {
        assert_eq!(
            t.request("GET", &format!("/v1/kv?consistency={}", level.as_str().unwrap()), "").status,
            200
        );
    }
    assert_eq!(document["components"]["securitySchemes"].as_object().unwrap().len(), 4);
}

#[test]
fn base_reads_are_documented_as_a_serialised_result() {
    let document = Fixture::new().request("GET", "/openapi.json", "").json();
    for (path, kind) in [("/read", "string"), ("/read-all", "object")] {
        let schema =
            &document["paths"][path]["post"]["responses"]["200"]["content"]["application/json"]["schema"];
        let schema = document.pointer(schema["$ref"].as_str().unwrap().strip_prefix('#').unwrap()).unwrap();
        assert_eq!(schema["required"], serde_json::json!(["Ok"]), "{path}");
        assert_eq!(schema["properties"]["Ok"]["type"], kind, "{path}");
    }
}

#[test]
fn unsupported_method_gets_405_with_allow_header() {
    let t = Fixture::new();
    let table = RouteTable::new(&Arc::default(), None).list();
    for (_, path) in &table {
        let mut allowed = Vec::new();
        for (method, other) in &table {
            if path == other {
                allowed.push(method.as_str());
                if method == Method::GET {
                    allowed.push("HEAD");
                }
            }
        }
        let target = path.replace("{id}", "1").replace("{key}", "k/l").replace("{file}", "x/y");
        let target = target.replace("{prefix}", "k/");
        // A valid watch request would never finish.
        let target = if target == "/v1/watch" { "/v1/watch?only=neither".to_owned() } else { target };
        for method in ["GET", "HEAD", "POST", "PUT", "DELETE", "PATCH", "OPTIONS", "PURGE"] {
            let response = t.request(method, &target, "");
            if allowed.contains(&method) {
                assert_ne!(response.status, 405, "{method} {path}");
            } else {
                assert_eq!(response.status, 405, "{method} {path}");
                assert_eq!(response.header("allow"), Some(allowed.join(", ").as_str()));
                if method != "HEAD" {
                    response.error(405, "method_not_allowed");
                }
            }
        }
    }
}

#[test]
fn swagger_ui_is_served_with_its_files() {
    let t = Fixture::new();
    let redirect = t.request("GET", "/docs", "");
    assert_eq!((redirect.status, redirect.header("location")), (308, Some("docs/")));
    let page = t.request("GET", "/docs/", "");
    assert_eq!(page.status, 200);
    assert!(page.header("content-type").unwrap().starts_with("text/html"));
    assert!(page.text().contains("swagger"));
    assert_eq!(page.header("x-frame-options"), Some("DENY"));
    let script = t.request("GET", "/docs/swagger-initializer.js", "");
    assert!(script.text().contains("../openapi.json"));
    t.request("GET", "/docs/none.js", "").error(404, "unknown_route");
    t.request("GET", "/docs/../version", "").error(404, "unknown_route");
}
