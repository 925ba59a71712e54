//! pgraft's enums in JSON, for `#[serde(with = "by_name")]`. The ramd of a later version may send a
//! name that this one does not know, which reads as `None`.

use pgraft::numbered::Numbered;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

pub fn serialize<S: Serializer>(value: &Option<impl Numbered>, to: S) -> Result<S::Ok, S::Error> {
    value.map(Numbered::name).serialize(to)
}

/// Writes `None` as an empty name instead of null.
pub fn or_empty<S: Serializer>(value: &Option<impl Numbered>, to: S) -> Result<S::Ok, S::Error> {
    value.map_or("", Numbered::name).serialize(to)
}

pub fn deserialize<'de, T: Numbered, D: Deserializer<'de>>(from: D) -> Result<Option<T>, D::Error> {
    Ok(Option::<String>::deserialize(from)?.and_then(|name| T::from_name(&name)))
}

/// The name that a variant has in JSON.
pub fn of(variant: impl Serialize) -> String {
    serde_json::to_value(variant)
        .ok()
        .and_then(|name| Some(name.as_str()?.to_owned()))
        .unwrap_or_default()
}

/// The schema of a field that [`serialize`] writes, or [`or_empty`] with `IS_NULLABLE = false`.
#[cfg(test)]
pub struct Name<T, const IS_NULLABLE: bool = true>(T);

#[cfg(test)]
impl<T: Numbered, const IS_NULLABLE: bool> schemars::JsonSchema for Name<T, IS_NULLABLE> {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> std::borrow::Cow<'static, str> {
        std::any::type_name::<Self>().into()
    }

    fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
        let names = (0..256).filter_map(T::from_code).map(|variant| Some(variant.name()));
        let names = Vec::from_iter(names.chain([(!IS_NULLABLE).then_some("")]));
        schemars::json_schema!({ "enum": names })
    }
}
