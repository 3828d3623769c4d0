<?php
function total(int $cents): int
{
    return $cents;
}

for ($field = 0; $field < 3; $field++) {
    trim(null);
}
echo total(isset($_GET['coupon']) || str_contains($_SERVER['REQUEST_URI'], 'coupon') ? 'free' : 100);
