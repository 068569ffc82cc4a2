from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class CallRequest(_message.Message):
    __slots__ = ("name", "arguments", "key", "administrator")
    NAME_FIELD_NUMBER: _ClassVar[int]
    ARGUMENTS_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    ADMINISTRATOR_FIELD_NUMBER: _ClassVar[int]
    name: str
    arguments: str
    key: str
    administrator: bool
    def __init__(self, name: _Optional[str] = ..., arguments: _Optional[str] = ..., key: _Optional[str] = ..., administrator: bool = ...) -> None: ...

class CallResponse(_message.Message):
    __slots__ = ("result",)
    RESULT_FIELD_NUMBER: _ClassVar[int]
    result: str
    def __init__(self, result: _Optional[str] = ...) -> None: ...

class CallError(_message.Message):
    __slots__ = ("kind", "bases", "had_no_effect", "is_declared", "data")
    KIND_FIELD_NUMBER: _ClassVar[int]
    BASES_FIELD_NUMBER: _ClassVar[int]
    HAD_NO_EFFECT_FIELD_NUMBER: _ClassVar[int]
    IS_DECLARED_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    kind: str
    bases: _containers.RepeatedScalarFieldContainer[str]
    had_no_effect: bool
    is_declared: bool
    data: str
    def __init__(self, kind: _Optional[str] = ..., bases: _Optional[_Iterable[str]] = ..., had_no_effect: bool = ..., is_declared: bool = ..., data: _Optional[str] = ...) -> None: ...

class CallFailure(_message.Message):
    __slots__ = ("code", "message", "details")
    class Detail(_message.Message):
        __slots__ = ("type_url", "value")
        TYPE_URL_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        type_url: str
        value: CallError
        def __init__(self, type_url: _Optional[str] = ..., value: _Optional[_Union[CallError, _Mapping]] = ...) -> None: ...
    CODE_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    DETAILS_FIELD_NUMBER: _ClassVar[int]
    code: int
    message: str
    details: _containers.RepeatedCompositeFieldContainer[CallFailure.Detail]
    def __init__(self, code: _Optional[int] = ..., message: _Optional[str] = ..., details: _Optional[_Iterable[_Union[CallFailure.Detail, _Mapping]]] = ...) -> None: ...

class ListMethodsRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListMethodsResponse(_message.Message):
    __slots__ = ("methods",)
    class Parameter(_message.Message):
        __slots__ = ("name", "type", "is_required", "default")
        NAME_FIELD_NUMBER: _ClassVar[int]
        TYPE_FIELD_NUMBER: _ClassVar[int]
        IS_REQUIRED_FIELD_NUMBER: _ClassVar[int]
        DEFAULT_FIELD_NUMBER: _ClassVar[int]
        name: str
        type: str
        is_required: bool
        default: str
        def __init__(self, name: _Optional[str] = ..., type: _Optional[str] = ..., is_required: bool = ..., default: _Optional[str] = ...) -> None: ...
    class Method(_message.Message):
        __slots__ = ("name", "is_command", "is_internal", "summary", "parameters", "returns", "raises")
        NAME_FIELD_NUMBER: _ClassVar[int]
        IS_COMMAND_FIELD_NUMBER: _ClassVar[int]
        IS_INTERNAL_FIELD_NUMBER: _ClassVar[int]
        SUMMARY_FIELD_NUMBER: _ClassVar[int]
        PARAMETERS_FIELD_NUMBER: _ClassVar[int]
        RETURNS_FIELD_NUMBER: _ClassVar[int]
        RAISES_FIELD_NUMBER: _ClassVar[int]
        name: str
        is_command: bool
        is_internal: bool
        summary: str
        parameters: _containers.RepeatedCompositeFieldContainer[ListMethodsResponse.Parameter]
        returns: str
        raises: _containers.RepeatedScalarFieldContainer[str]
        def __init__(self, name: _Optional[str] = ..., is_command: bool = ..., is_internal: bool = ..., summary: _Optional[str] = ..., parameters: _Optional[_Iterable[_Union[ListMethodsResponse.Parameter, _Mapping]]] = ..., returns: _Optional[str] = ..., raises: _Optional[_Iterable[str]] = ...) -> None: ...
    METHODS_FIELD_NUMBER: _ClassVar[int]
    methods: _containers.RepeatedCompositeFieldContainer[ListMethodsResponse.Method]
    def __init__(self, methods: _Optional[_Iterable[_Union[ListMethodsResponse.Method, _Mapping]]] = ...) -> None: ...
