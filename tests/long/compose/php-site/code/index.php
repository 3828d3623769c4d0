<?php

declare(strict_types=1);

if (isset($_GET['upload'])) {
    file_put_contents(__DIR__ . '/uploads/photo.txt', 'uploaded');
}
echo 'page-1';
