//! Generates the etcd messages, with their protobuf and JSON encodings, from `proto/`.

use protox::prost_reflect::{FieldDescriptor, MessageDescriptor};
use std::error::Error;
use std::path::PathBuf;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=proto");
    let mut compiler = protox::Compiler::new(["proto"])?;
    compiler.include_source_info(true).open_files(["requests.proto", "responses.proto"])?;
    prost_build::Config::new().bytes(["."]).compile_fds(compiler.file_descriptor_set())?;
    pbjson_build::Builder::new()
        .register_descriptors(&compiler.encode_file_descriptor_set())?
        .preserve_proto_field_names()
        .build(&[".etcd"])?;

    let requests = compiler.descriptor_pool().get_file_by_name("requests.proto").ok_or("no requests")?;
    let readers: String = requests.messages().map(|message| json_reader(&message)).collect();
    Ok(std::fs::write(PathBuf::from(std::env::var("OUT_DIR")?).join("etcd.read.rs"), readers)?)
}

/// Implements `ReadJson` (see `src/rules/json.rs`) for a request.
fn json_reader(message: &MessageDescriptor) -> String {
    let fields: String = message.fields().map(|field| field_reader(&field)).collect();
    format!(
        "impl ReadJson for {} {{
            fn read(&mut self, _: Names, json: &serde_json::Value) -> Result<(), String> {{
                read_object(&mut [{fields}], json)
            }}
        }}\n",
        message.name()
    )
}

fn field_reader(field: &FieldDescriptor) -> String {
    let kind = field.kind();
    let values = kind.as_enum().into_iter().flat_map(|enumeration| enumeration.values());
    let names: Vec<String> = values.map(|value| value.name().to_owned()).collect();
    let name = field.name();
    format!("({name:?}, {:?}, &{names:?}, &mut self.{}),", field.json_name(), name.to_lowercase())
}
