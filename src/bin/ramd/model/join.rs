//! What a new machine asks a member with a join code, and the answers.

use pgraft::cluster::Address;
use serde::{Deserialize, Serialize};

pub const PATH: &str = "/api/v1/join";

#[derive(Debug, Serialize, Deserialize)]
pub struct Request {
    /// A secret of the machine. The code belongs to the first machine that uses it.
    pub machine: String,
    pub step: Step,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Step {
    /// Asks for all secrets. With these, a server logs in and adds itself.
    Server,
    /// Asks for [`ForWitness`]. A witness gets no login, so the member executes its steps.
    Witness,
    /// Adds the witness with this Raft address, and asks for its id.
    AddWitness(String),
    /// Takes that back.
    RemoveWitness,
}

#[derive(Serialize, Deserialize)]
pub struct ForWitness {
    /// The secret by which the nodes authenticate each other.
    pub secret: String,
    pub cluster: String,
    pub members: Vec<Member>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Member {
    pub id: u32,
    pub name: Option<String>,
    pub host: String,
    pub port: u16,
    pub voter: bool,
}

impl Member {
    /// The address of its Raft port.
    pub fn address(&self) -> String {
        Address::new(&self.host, self.port).map_or(String::new(), |address| address.to_string())
    }
}
