"""Building a pipeline: names and options, and the mistakes that are found before anything runs."""

import pytest

from runtime import LocalEnvironment, MisuseError


def double(number):
    return 2 * number


def yields(item):
    yield item


async def awaits(item):
    return item


class Scale:
    def __init__(self, factor=1):
        self.factor = factor

    def execute(self, number):
        return self.factor * number


class OnlyMap0:
    def map0(self, item):
        return item


class OpensAsync(Scale):
    async def open(self):
        pass


@pytest.fixture
def stream(env):
    return env.from_collection([1], name="numbers")


def test_an_operator_is_named_after_its_function_or_class_else_after_its_kind(env, stream):
    stream.map(double).map(double).map(Scale).filter(lambda item: True).collect()
    assert list(env.graph.nodes) == ["numbers", "double", "double_2", "Scale", "filter", "collect"]


def test_operators_and_services_cannot_share_a_name(env, stream):
    env.register_service("judge", Scale)
    with pytest.raises(MisuseError, match="name='judge'"):
        stream.map(double, name="judge")
    with pytest.raises(MisuseError, match="name='numbers'"):
        env.register_service("numbers", Scale)


def test_options_are_kept_and_other_keywords_are_for_the_operator(env, stream):
    stream.map(Scale, factor=3, parallelism=2, on_error="skip", queue_size=8, name="scale")
    node = env.graph.nodes["scale"]
    assert (node.parallelism, node.on_error, node.queue_size) == (2, "skip", 8)
    assert node.kwargs == {"factor": 3}


def test_options_change_only_what_they_name(env, stream):
    scaled = stream.map(Scale)
    node = env.graph.nodes["Scale"]
    assert (node.gpus, node.max_restarts, node.replay) == (0, 0, False)
    scaled.options(gpus=0.5).options(restarts=1).options(replay=True)
    assert (node.gpus, node.max_restarts, node.replay) == (0.5, 1, True)


def test_an_operator_restarts_only_with_restarts_or_replay(env, stream):
    keyed = stream.key_by(double)
    plain = [
        stream.map(abs),
        keyed.connect(keyed).join(max),
        env.from_source(lambda: [1]),
        env.register_service("function", abs),
    ]
    assert {handle._node.max_restarts for handle in plain} == {0}
    assert {handle.options(replay=True)._node.max_restarts for handle in plain} == {3}
    assert {handle.options(restarts=0)._node.max_restarts for handle in plain} == {0}


def test_a_join_gets_its_items_again_after_a_restart_unless_told_otherwise(env, stream):
    keyed = stream.key_by(double)
    keyed.connect(keyed).join(max, name="usual")
    keyed.connect(keyed).join(max, name="forgets").options(replay=False)
    assert env.graph.nodes["usual"].replay
    assert not env.graph.nodes["forgets"].replay


def test_each_input_of_a_join_needs_a_key_which_lasts_through_later_operators(stream):
    keyed = stream.key_by(double).map(double)
    everywhere = stream.key_by(double, strategy="broadcast")
    keyed.connect(everywhere).join(max)
    by_turns = stream.key_by(double, strategy="round_robin")
    for without_key in (stream, by_turns, everywhere.map(double)):
        with pytest.raises(MisuseError, match=r"each input of a join needs key_by\(\)"):
            keyed.connect(without_key).join(max)


@pytest.mark.parametrize(
    ("kind", "operator", "options", "words"),
    [
        ("map", 3, {}, r"give a function, or a class with execute\(\)"),
        ("map", OnlyMap0, {}, r"give a function, or a class with execute\(\)"),
        ("map", awaits, {}, "operators cannot be `async def`; put async"),
        ("map", OpensAsync, {}, "operators cannot be `async def`; put async"),
        ("map", yields, {}, "cannot yield; use flat_map"),
        ("filter", yields, {}, "cannot yield; use flat_map"),
        ("sink", yields, {}, "cannot yield"),
        ("map", double, {"parallelism": 0}, "parallelism=0"),
        ("map", double, {"queue_size": 0}, "queue_size=0"),
        ("map", double, {"on_error": "retry"}, "choose from fail, skip, dead_letter"),
        ("map", double, {"paralelism": 2}, "did you mean parallelism"),
        ("map", Scale, {"faktor": 2}, "unexpected keyword argument 'faktor'"),
        ("map", Scale(), {"factor": 2}, "unexpected keyword argument 'factor'"),
        ("key_by", double, {"strategy": "sticky"}, "one of round_robin, hash, broadcast"),
    ],
)
def test_a_wrong_operator_is_refused_and_not_added(env, stream, kind, operator, options, words):
    with pytest.raises(MisuseError, match=words):
        getattr(stream, kind)(operator, **options)
    assert list(env.graph.nodes) == ["numbers"]


def test_a_strategy_is_not_taken_for_an_argument_of_the_key_function(stream):
    with pytest.raises(MisuseError, match="takes strategy= as a keyword"):
        stream.key_by(double, "broadcast")


def test_a_comap_needs_a_method_for_each_input(stream):
    with pytest.raises(MisuseError, match=r"a class with map0\(\), map1\(\), map2\(\)"):
        stream.connect(stream).connect(stream).comap(OnlyMap0)


def test_only_streams_of_one_environment_can_be_connected(stream):
    for others in ([], [[1, 2]], [LocalEnvironment().from_collection([1])]):
        with pytest.raises(MisuseError, match="streams of the same environment"):
            stream.connect(*others)


def test_nothing_can_follow_a_sink(stream):
    with pytest.raises(MisuseError, match="nothing can follow the sink print"):
        stream.sink(print).map(double)


def test_a_pipeline_needs_a_source_and_every_stream_an_end(env):
    with pytest.raises(MisuseError, match="has no source"):
        env.submit()
    numbers = env.from_collection([1])
    numbers.collect()
    numbers.map(double)
    with pytest.raises(MisuseError, match="nothing reads the output of double"):
        env.submit()
