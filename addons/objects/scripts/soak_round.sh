# The add-on's runs in each round of scripts/soak.sh, which defines `run` and the variables.
for kind in objects releases; do
  run 0 "$python" -m addons.objects.tests.robustness.simulation $kind --first $seed --seeds 20 --quiet
done
if ((round % 10 == 0)); then
  run 3 "$python" -m addons.objects.tests.robustness.chaos --seed $seed --power-rounds 0
  run 13 "$python" -m addons.objects.tests.robustness.bugs
  run 41 "$python" -m addons.objects.tests.robustness.load --minutes 40
fi
