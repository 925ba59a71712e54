//! Generates the schemas in `docs/openapi.yaml` and the table of metrics, and fails if they are
//! stale. `UPDATE_EXPECT=1 cargo test documented` rewrites them.

#[path = "../../../../tests/pages/mod.rs"]
mod pages;

use std::borrow::Cow;
use std::time::Duration;

use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde_json::{Map, Value, json};

use super::traffic::Traffic;
use super::{metrics, node};
use crate::inventory::chart::Sample;
use crate::model::answer::{DryRun, Refusal, TimedEvent};
use crate::model::change::{Change, NodeName, Whole};
use crate::model::checks::Readiness;
use crate::model::cluster::Cluster;
use crate::model::event::Moment;
use crate::model::operation::Operation;
use crate::model::problem::found;
use crate::model::reporter::Disk;
use crate::model::watch::Watch;
use crate::report::samples::{change_snapshot, site_leader};

fn schemas() -> Map<String, Value> {
    let mut settings = SchemaSettings::draft2020_12().for_serialize();
    settings.definitions_path = "/components/schemas".into();
    let mut generator = settings.into_generator();
    generator.subschema_for::<(node::Node, Cluster, Watch, Sample, TimedEvent, Moment)>();
    generator.subschema_for::<(Operation, DryRun, Refusal, Readiness)>();
    let mut schemas = generator.take_definitions(true);
    // `patroni::cluster` changes these fields of a member.
    let member = &mut schemas["Member"];
    member["properties"]["lag"]["type"] = json!(["integer", "string", "null"]);
    member["required"].as_array_mut().unwrap().retain(|name| name != "lag");
    let of_patroni = [
        ("Role", "standby_leader"),
        ("MemberState", "blocked"),
        ("MemberState", "in archive recovery"),
    ];
    schemas.values_mut().for_each(simplify);
    for (schema, name) in of_patroni {
        schemas[schema]["enum"].as_array_mut().unwrap().push(json!(name));
    }
    schemas
}

impl JsonSchema for NodeName {
    fn schema_name() -> Cow<'static, str> {
        "NodeName".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({ "$ref": "#/components/schemas/NodeName" })
    }
}

impl JsonSchema for Whole {
    fn schema_name() -> Cow<'static, str> {
        "Whole".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({ "type": "integer" })
    }
}

/// The body of the request for each change.
fn request_bodies() -> Map<String, Value> {
    let mut settings = SchemaSettings::draft2020_12().for_deserialize();
    settings.inline_subschemas = true;
    let changes = settings.into_generator().into_root_schema_for::<Change>().to_value();
    let variants = changes["oneOf"].as_array().unwrap().iter();
    let mut bodies: Map<_, _> =
        variants.flat_map(|it| it["properties"].as_object().unwrap().clone()).collect();
    for (change, body) in &mut bodies {
        simplify(body);
        let fields = body.get_mut("properties").and_then(Value::as_object_mut);
        fields.into_iter().flatten().for_each(|(field, schema)| limit(change, field, schema));
    }
    bodies
}

/// Adds the limits that the type of a field does not show. `tests/cluster/tests/openapi.rs`
/// compares them with the answers of ramd.
fn limit(change: &str, field: &str, schema: &mut Value) {
    let range = |least: u64, most: u64| json!({ "minimum": least, "maximum": most });
    let (most_int, most_whole) = (i32::MAX as u64, (1 << 53) - 1);
    let limits = match (change, field) {
        ("add_node", "id") | ("recover", "founder" | "primary") => range(1, most_int),
        ("add_node", "address") => {
            json!({ "pattern": "^.+:[0-9]{1,5}$", "examples": ["db1:7400", "[fd00::1]:7400"] })
        }
        ("pause", "duration_ms") => range(1, most_whole),
        ("recover", "give_up") => return limit(change, "founder", &mut schema["items"]),
        ("recover", "last_timeline") => range(0, 100_000),
        ("restart_all", "tasks") => json!({ "minItems": 1 }),
        ("set_roles", "failover_priority" | "apply_delay_ms") => range(0, most_int),
        ("set_roles", "zone") => json!({ "maxLength": 63, "pattern": r"^[^\x00-\x1f\x7f-\x9f]*$" }),
        _ if schema["type"] == "integer" || schema["type"][0] == "integer" => range(0, most_whole),
        _ => return,
    };
    schema.as_object_mut().unwrap().extend(limits.as_object().unwrap().clone());
}

/// Makes a schema shorter, and its descriptions those of JSON instead of Rust.
fn simplify(schema: &mut Value) {
    let Value::Object(object) = schema else {
        return schema.as_array_mut().into_iter().flatten().for_each(simplify);
    };
    object.retain(|key, _| !["default", "format", "minimum", "maximum"].contains(&key.as_str()));
    object.values_mut().for_each(simplify);
    let mut text = object.get("description").and_then(Value::as_str).unwrap_or_default().to_owned();
    // An enum whose variants have comments.
    let variants = object.get("oneOf").and_then(Value::as_array).cloned().unwrap_or_default();
    if variants.first().is_some_and(|variant| variant["type"] == "string") {
        let mut names = Vec::new();
        for variant in &variants {
            names.extend(variant["enum"].as_array().into_iter().flatten());
            names.extend(variant.get("const"));
            if let Some((name, meaning)) = variant["const"].as_str().zip(variant.get("description"))
            {
                text += &format!(" `{name}`: {}", meaning.as_str().unwrap());
            }
        }
        object.remove("oneOf");
        object.insert("enum".to_owned(), json!(names));
    }
    assert!(!text.contains("[`"), "a user cannot follow the link in: {text}");
    if !text.is_empty() {
        object.insert(
            "description".into(),
            json!(text.trim().replace('\n', " ").replace("`None`", "null")),
        );
    }
}

/// YAML with a line for each property or variant. JSON is valid YAML.
fn yaml(schema: &Value, indent: &str) -> String {
    let mut lines = Vec::new();
    for (key, value) in schema.as_object().unwrap() {
        let parts: Vec<String> = match value {
            Value::Object(all) => {
                // The descriptions expect the order of the declaration, which `required` has.
                let required = schema["required"].as_array().cloned().unwrap_or_default();
                let place = |name: &str| required.iter().position(|it| it == name);
                let mut all = Vec::from_iter(all);
                all.sort_by_key(|(name, _)| place(name).unwrap_or(usize::MAX));
                all.iter().map(|(name, it)| format!("{name}: {it}")).collect()
            }
            Value::Array(all) if all.iter().all(Value::is_object) => {
                all.iter().map(|it| format!("- {it}")).collect()
            }
            _ => Vec::new(),
        };
        let value = if parts.is_empty() { format!(" {value}") } else { String::new() };
        lines.push(format!("{indent}{key}:{value}\n"));
        lines.extend(parts.iter().map(|part| format!("{indent}  {part}\n")));
    }
    lines.concat()
}

#[test]
fn the_schemas_of_the_api_are_documented() {
    let mut text = String::new();
    for (name, schema) in schemas() {
        text += &format!("    {name}:\n{}", yaml(&schema, "      "));
    }
    text += "  requestBodies:\n";
    for (name, body) in request_bodies() {
        text += &format!("    {name}:\n      required: {}\n", body.get("required").is_some());
        text += "      content:\n        application/json:\n          schema:\n";
        text += &yaml(&body, "            ");
    }
    pages::check("docs/openapi.yaml", "src/bin/ramd/model", &text);
}

#[test]
fn the_metrics_of_ramd_are_documented() {
    // The leader of a standby site with a problem has all optional metrics.
    let mut status = site_leader();
    change_snapshot(&mut status, |it| it.disk = Some(Disk::default()));
    (status.site_link.lag_bytes, status.site_link.lag_seconds) = (Some(0), Some(0.0));
    let checked = Cluster { findings: vec![found::InDrill()], ..Cluster::default() };
    let mut traffic = Traffic::default();
    traffic.count("/primary", 200, Duration::ZERO);
    let all = metrics::all(&status, &checked, 0, &traffic);
    let table = pages::metrics(&all, include_str!("metrics.rs"), "ramd_");
    pages::check("docs/ramd-api.md", "src/bin/ramd/api/metrics.rs", &table);
}
