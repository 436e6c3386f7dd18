"""The answers of `yrnode keys`."""

from typing import Annotated

from typing_extensions import TypedDict

from yrnode.interface.doc import Doc

_Unconfirmed = Annotated[dict[str, str], Doc("why a relay has not confirmed the present keys, keyed by node")]
_Warnings = Annotated[list[str], Doc("what is not saved yet, and which groups are open or share their prefix cache")]


class NamedKeyJson(TypedDict):
    name: Annotated[str, Doc("the name of the key")]
    models: Annotated[list[str], Doc("the models to which the key is limited; empty if it has no limit")]
    added_by: Annotated[str, Doc("the user who added the key, and on which node")]
    added_at: Annotated[float, Doc("when the key was added, as Unix time")]
    revoked_by: Annotated[str, Doc("the user who revoked the key, and on which node; empty if it is valid")]
    revoked_at: Annotated[float | None, Doc("when the key was revoked, as Unix time; null if it is valid")]


class FileKeyJson(TypedDict):
    name: Annotated[str, Doc("the name of the key in the access log and in plans, such as `file:3fa2c1d0`")]
    groups: Annotated[list[str], Doc("the groups that accept the key")]


class KeyListJson(TypedDict):
    keys: Annotated[list[NamedKeyJson], Doc("the valid named keys, by name; with `--all`, also the revoked ones")]
    file_keys: Annotated[list[FileKeyJson], Doc("the keys of the current cluster file, in its order")]
    unconfirmed: _Unconfirmed
    warnings: _Warnings


class KeyPlanJson(TypedDict):
    needs_rollout: Annotated[bool, Doc("the ranks have no API key, and get one with a new revision and its rollout")]
    plan: Annotated[list[str], Doc("the effects of that revision")]


class KeyChangeJson(TypedDict):
    name: Annotated[str, Doc("the name of the key")]
    in_etcd: Annotated[bool, Doc("etcd has the change; otherwise this node writes it when etcd is back")]
    confirmed: Annotated[list[str], Doc("the nodes whose relays have confirmed the change")]
    unconfirmed: _Unconfirmed
    warnings: _Warnings


class AddedKeyJson(KeyChangeJson):
    key: Annotated[str, Doc("the API key. It is not stored, and cannot be shown again")]
    models: Annotated[list[str], Doc("the models to which the key is limited; empty if it has no limit")]
    needs_rollout: Annotated[bool, Doc("requests without a key pass until `yrnode rollout` has ended")]


class RevokedKeyJson(KeyChangeJson):
    already_revoked: Annotated[bool, Doc("the key had been revoked before this command")]
