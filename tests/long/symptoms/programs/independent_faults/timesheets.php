<?php
if (str_starts_with($_SERVER['REQUEST_URI'], '/export')) {
    $rows = [];
    for ($row = 0; $row < 200; $row++) {
        $rows[] = str_repeat('x', 1 << 20);
    }
}
echo 'Timesheets';
