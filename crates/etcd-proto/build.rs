//! Generates code from the definitions in `proto/`: messages and services, their JSON encoding, the method
//! table, the schemas of responses, and the descriptors for reflection.
//!
//! A library compiles the definitions, so `protoc` does not have to be installed.

use std::env;
use std::error::Error;
use std::fmt::Write;
use std::fs;
use std::path::{Path, PathBuf};

use prost_reflect::{DescriptorPool, ExtensionDescriptor, Kind, MessageDescriptor, MethodDescriptor, Value};

/// The files, under the names that etcd registers, which reflection exposes.
const FILES: [&str; 5] = ["kv.proto", "auth.proto", "rpc.proto", "v3lock.proto", "v3election.proto"];

/// The packages to generate, which are also the files' directories.
const PACKAGES: [&str; 5] = ["mvccpb", "authpb", "etcdserverpb", "v3lockpb", "v3electionpb"];

fn main() -> Result<(), Box<dyn Error>> {
    let definitions = PathBuf::from(env::var("CARGO_MANIFEST_DIR")?).join("proto");
    println!("cargo::rerun-if-changed={}", definitions.display());
    let out = PathBuf::from(env::var("OUT_DIR")?);

    let dirs = PACKAGES.map(|package| definitions.join(package)).into_iter();
    let mut compiler = protox::Compiler::new(dirs.chain([definitions]))?;
    compiler.include_imports(true).open_files(FILES)?;
    let descriptors = compiler.encode_file_descriptor_set();
    fs::write(out.join("descriptors.bin"), &descriptors)?;

    // Source comments become documentation; the reflection descriptors do not need them.
    let mut documented = compiler.include_source_info(true).file_descriptor_set();
    documented.file.retain(|file| PACKAGES.contains(&file.package()));
    tonic_prost_build::configure().bytes(".").compile_fds(documented)?;

    pbjson_build::Builder::new()
        .register_descriptors(&descriptors)?
        .preserve_proto_field_names()
        .ignore_unknown_fields()
        .build(&PACKAGES.map(|package| format!(".{package}")))?;
    for package in PACKAGES {
        let path = out.join(format!("{package}.serde.rs"));
        let source = accept_null_in_oneof(&accept_null(&fs::read_to_string(&path)?)?)?
            .replace("::pbjson::private::BytesDeserialize", "crate::json::Base64")
            .replace("::pbjson::private::NumberDeserialize", "crate::json::Integer");
        fs::write(&path, source)?;
    }

    let responses = write_methods(&compiler.descriptor_pool(), &out.join("methods.rs"))?;
    write_schemas(responses, &out.join("schemas.rs"))
}

/// Treats `null` as an absent field, as the protobuf JSON mapping specifies.
///
/// The generator does so only for messages and oneof members. For all other fields it emits
/// `Some(map_.next_value::<T>()?…)`, which this rewrites to map an `Option<T>`.
fn accept_null(source: &str) -> Result<String, Box<dyn Error>> {
    const READ: &str = "Some(map_.next_value";
    let mut out = String::with_capacity(source.len());
    let mut rest = source;
    while let Some((before, read)) = rest.split_once(READ) {
        let (statement, after) = read.split_once(';').ok_or("expected the end of a statement")?;
        let statement = statement.trim_end().strip_suffix(')').ok_or("expected the end of Some(")?;
        let (kind, then) = statement.split_once("()?").ok_or("expected a call of next_value")?;
        let kind = kind.strip_prefix("::<").and_then(|kind| kind.strip_suffix('>')).unwrap_or("_");
        write!(out, "{before}map_.next_value::<::std::option::Option<{kind}>>()?.map(|value| value{then});")?;
        rest = after;
    }
    out.push_str(rest);
    Ok(out)
}

/// Accepts `null` for a member of a oneof after another member was set.
///
/// The generator checks for a duplicate before it reads the value: `if slot.is_some() { return
/// Err(duplicate_field(name)); } slot = value;`. This becomes `set_once(&mut slot, name, value)`.
fn accept_null_in_oneof(source: &str) -> Result<String, Box<dyn Error>> {
    const DUPLICATE: &str = "return Err(serde::de::Error::duplicate_field(";
    let mut out = String::with_capacity(source.len());
    let mut rest = source;
    while let Some((before, check)) = rest.split_once(DUPLICATE) {
        let (before, _) = before.rsplit_once(" if ").ok_or("expected the condition of a duplicate check")?;
        let (name, assignment) =
            check.split_once("));").ok_or("expected the field name of a duplicate check")?;
        let (_, assignment) = assignment.split_once('}').ok_or("expected the end of a duplicate check")?;
        let (assignment, after) = assignment.split_once(';').ok_or("expected the end of a statement")?;
        let (slot, value) = assignment.split_once('=').ok_or("expected an assignment")?;
        write!(
            out,
            "{before} crate::json::set_once::<_, V::Error>(&mut {}, {name}, {value})?;",
            slot.trim()
        )?;
        rest = after;
    }
    out.push_str(rest);
    Ok(out)
}

/// Writes the method table and its lookup functions. Returns the response types, in the order of their schemas.
fn write_methods(pool: &DescriptorPool, path: &Path) -> Result<Vec<MessageDescriptor>, Box<dyn Error>> {
    let http =
        pool.get_extension_by_name("google.api.http").ok_or("the google.api.http option is not defined")?;
    let ours = pool.services().filter(|service| PACKAGES.contains(&service.package_name()));
    let methods: Vec<_> = ours.flat_map(|service| service.methods().collect::<Vec<_>>()).collect();

    // Each method gets a row of the table, and an arm in each lookup function that leads to that row.
    let mut responses = Vec::new();
    let mut table = String::new();
    let mut by_http_path = String::new();
    let mut by_path = String::new();
    for (index, method) in methods.iter().enumerate() {
        let paths = http_paths(method, &http)?;
        let grpc_path = format!("/{}/{}", method.parent_service().full_name(), method.name());
        writeln!(
            table,
            "Method {{ path: {grpc_path:?}, http_paths: &{paths:?}, client_streaming: {}, server_streaming: {}, \
             to_protobuf: request::<{}>, response: Schema({}) }},",
            method.is_client_streaming(),
            method.is_server_streaming(),
            rust_type(&method.input()),
            schema_index(&mut responses, method.output()),
        )?;
        writeln!(by_path, "{grpc_path:?} => {index},")?;
        if !paths.is_empty() {
            let paths: Vec<_> = paths.iter().map(|path| format!("{path:?}")).collect();
            writeln!(by_http_path, "{} => {index},", paths.join(" | "))?;
        }
    }

    let text = format!(
        "/// Every method of every service, in the order of their definition.\n\
         pub static METHODS: [Method; {}] = [\n{table}];\n\
         fn at_path(path: &str) -> Option<usize> {{ Some(match path {{ {by_path} _ => return None }}) }}\n\
         fn at_http_path(path: &str) -> Option<usize> {{ Some(match path {{ {by_http_path} _ => return None }}) }}\n",
        methods.len()
    );
    fs::write(path, text)?;
    Ok(responses)
}

/// Returns the index of `message` in `messages`, and appends it if it is new.
fn schema_index(messages: &mut Vec<MessageDescriptor>, message: MessageDescriptor) -> usize {
    messages.iter().position(|known| *known == message).unwrap_or_else(|| {
        messages.push(message);
        messages.len() - 1
    })
}

/// Writes the fields of `messages`, and of the messages that they contain, for `src/transcoder.rs`.
fn write_schemas(mut messages: Vec<MessageDescriptor>, path: &Path) -> Result<(), Box<dyn Error>> {
    let mut table = String::from("static SCHEMAS: &[&[Field]] = &[\n");

    // The list grows as nested messages are found.
    let mut written = 0;
    while let Some(message) = messages.get(written).cloned() {
        table.push_str("&[");
        for field in message.fields() {
            let unsupported = format!("the transcoder does not support the type of {}", field.full_name());
            let kind = match field.kind() {
                _ if field.is_packed() || field.is_map() => return Err(unsupported.into()),
                Kind::Bool => "Bool".to_owned(),
                Kind::Uint32 => "Uint32".to_owned(),
                Kind::Int64 => "Int64".to_owned(),
                Kind::Uint64 => "Uint64".to_owned(),
                Kind::String => "String".to_owned(),
                Kind::Bytes => "Bytes".to_owned(),
                Kind::Enum(values) => {
                    let names = values.values().map(|value| (value.number(), value.name().to_owned()));
                    format!("Enum(&{:?})", names.collect::<Vec<_>>())
                }
                Kind::Message(nested) => format!("Message(Schema({}))", schema_index(&mut messages, nested)),
                Kind::Double
                | Kind::Float
                | Kind::Int32
                | Kind::Sint32
                | Kind::Sint64
                | Kind::Fixed32
                | Kind::Fixed64
                | Kind::Sfixed32
                | Kind::Sfixed64 => return Err(unsupported.into()),
            };

            let number = field.number();
            let name = field.name();
            let is_repeated = field.is_list();
            writeln!(
                table,
                "Field {{ number: {number}, name: {name:?}, kind: Kind::{kind}, is_repeated: {is_repeated} }},"
            )?;
        }
        table.push_str("],\n");
        written += 1;
    }
    Ok(fs::write(path, table + "];\n")?)
}

/// Returns the HTTP paths that a method is bound to, all of which must use POST.
fn http_paths(method: &MethodDescriptor, http: &ExtensionDescriptor) -> Result<Vec<String>, Box<dyn Error>> {
    let options = method.options();
    if !options.has_extension(http) {
        return Ok(Vec::new());
    }
    let rule = options.get_extension(http);
    let rule = rule.as_message().ok_or("the HTTP rule is not a message")?;
    let bindings = rule
        .get_field_by_name("additional_bindings")
        .ok_or("the HTTP rule has no additional_bindings field")?;
    let bindings =
        bindings.as_list().ok_or("additional_bindings is not a list")?.iter().filter_map(Value::as_message);
    let mut paths = Vec::new();
    for rule in [rule].into_iter().chain(bindings) {
        let path = rule.get_field_by_name("post").ok_or("the HTTP rule has no post field")?;
        let path = path.as_str().ok_or("the path is not a string")?;
        if path.is_empty() {
            return Err(format!("{} is not bound to POST", method.full_name()).into());
        }
        paths.push(path.to_owned());
    }
    Ok(paths)
}

/// Returns a message's Rust path from the crate root. No method takes a nested message type.
fn rust_type(message: &MessageDescriptor) -> String {
    format!("crate::{}::{}", message.package_name(), camel_case(message.name()))
}

/// Converts a name as prost does: `HashKVRequest` becomes `HashKvRequest`.
fn camel_case(name: &str) -> String {
    let mut out = String::new();
    let mut after_capital = false;
    let mut letters = name.chars().peekable();
    while let Some(letter) = letters.next() {
        let starts_word = letters.peek().is_some_and(char::is_ascii_lowercase);
        let inside = after_capital && !starts_word;
        out.push(if inside { letter.to_ascii_lowercase() } else { letter });
        after_capital = letter.is_ascii_uppercase();
    }
    out
}
